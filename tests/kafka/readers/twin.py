"""Compares lookups and Timberline's own tools between partition 0 of a tiered log and the same log on an untiered broker."""

import asyncio
import http.client
import json
import re
import time
from collections.abc import AsyncIterator
from contextlib import closing
from typing import Any

from brokers import Timberline
from tiered import TieredLog
from wire import EARLIEST, LATEST, MAX_TIMESTAMP, TIMEOUT_S

CLOCK_ERROR_S = 0.05
Results = AsyncIterator[tuple[str, Any]]  # the description of a query, and its result


class Queries:
    def __init__(self, log: TieredLog, broker: Timberline) -> None:
        self.log, self.topic, self.broker = log, log.topic, broker
        end = len(log.partitions[0])
        self.all_offsets = range(log.start, end + 1)
        # Commands are slower than requests, so they only start at the edges of the tiers.
        self.edges = sorted({log.start, log.local_start - 1, log.local_start})
        # Before, at and inside each batch, and after the last one.
        batches = range(log.first_timestamp, log.end_timestamp + 1, log.batch_interval_ms)
        self.timestamps = [batch + delta for batch in batches for delta in (-1, 0, 1)]

    async def run(self) -> dict[str, Any]:
        return {name: result for part in (self.lookups(), self.console(), self.consume(), self.groups()) async for name, result in part}

    async def lookups(self) -> Results:
        for timestamp in MAX_TIMESTAMP, EARLIEST, LATEST, 0, *self.timestamps:
            for committed in False, True:
                yield f"ListOffsets {timestamp}, {committed=}", await self.broker.list_offset(self.topic, timestamp, committed)
        # Later epochs depend on how often each broker was restarted.
        epochs = [batch.leader_epoch async for batch in self.log.twin.batches(self.topic, 0, self.log.start)]
        for epoch in range(max(epochs) + 1):
            found, end = await self.broker.epoch_end(self.topic, epoch)
            # An epoch that ended below the log start offset is known only until its segment is deleted.
            yield f"OffsetForLeaderEpoch {epoch}", (found, max(end, self.log.start) if end >= 0 else end)

    def get(self, path: str) -> tuple[int, Any]:
        with closing(http.client.HTTPConnection(self.broker.http_address, timeout=TIMEOUT_S)) as connection:
            connection.request("GET", f"/console/api/topics/{self.topic}/{path}")
            response = connection.getresponse()
            return response.status, json.load(response)

    async def console(self) -> Results:
        queries = ["start=true", "tail=3", "tail=200", "start=true&key=b", "offset=0"]
        queries += [f"offset={offset}&limit=2" for offset in self.all_offsets]
        queries += [f"time_ms={timestamp}&limit=1" for timestamp in self.timestamps[::2]]
        for path in [f"records?partition=0&{query}" for query in queries] + [f"records/0/{offset}" for offset in self.all_offsets]:
            yield f"console {path}", await asyncio.to_thread(self.get, path)

    async def consume(self) -> Results:
        options = [["--from", offset] for offset in self.edges]
        options += [["--from", "beginning"], ["--from", f"@{self.timestamps[4]}"], ["--tail", len(self.all_offsets) - 2]]
        # Without --uncommitted, the command waits for open transactions.
        is_stable = self.log.readable_end(0, "read_committed") == len(self.log.partitions[0])
        options = [[*option, "--uncommitted"] for option in options] + (options if is_stable else [])
        for option in options:
            yield f"consume {option}", await self.broker.cli("consume", self.topic, "--partitions", 0, "--until-end", *option)

    async def groups(self) -> Results:
        # Each position has its own group, because `explain` takes a second commit for the progress of a consumer.
        for index, position in enumerate([f"@{self.timestamps[4]}", *self.edges]):
            group = f"{self.topic}-{index}"
            changes = await self.broker.cli("group", "seek", group, "--topic", self.topic, "--partition", 0, "--to", position)
            yield f"group seek to {position}", [change["offset"] for change in changes]
            started = time.time()
            partition = (await self.broker.cli("group", "describe", group))["partitions"][0]
            yield f"group describe at {position}", {field: partition[field] for field in ("committed", "log_start", "end", "lag")}
            yield f"plausible lag in time at {position}", self.is_age_plausible(partition, started, time.time())
            explanation = json.dumps(await self.broker.cli("group", "explain", group, "--max-delay", "1ms"))
            yield f"group explain at {position}", re.sub(r"written [^\"]* ago", "written some time ago", explanation)

    def is_age_plausible(self, partition: dict[str, Any], started: float, finished: float) -> bool | None:
        """Checks a lag in time, which was measured between `started` and `finished`, against the time of the first unread record's write."""
        if not partition["lag_ms"]:
            return None
        entries = enumerate(self.log.partitions[0])
        unread = [offset for offset, entry in entries if offset >= partition["committed"] and entry.key and not entry.aborted]
        earliest, latest = self.log.write_times[unread[0]]
        age = partition["lag_ms"] / 1000
        return started - age <= latest + CLOCK_ERROR_S and finished - age >= earliest - CLOCK_ERROR_S


def differences(expected: dict[str, Any], actual: dict[str, Any]) -> list[str]:
    assert expected["console records?partition=0&start=true"][1]["records"], "the twin returned no records"
    different = [name for name in expected if actual[name] != expected[name]]
    return [f"{name}: received {actual[name]!r:.500}, expected {expected[name]!r:.500}" for name in different]
