"""The manual's promises about one partition, as checks of what a consumer reads from it.

A safety promise must hold in every read, however slow the machine is. A liveness promise is polled until it holds.
"""

import copy
import time
from collections import Counter
from collections.abc import Iterable
from dataclasses import dataclass, replace
from enum import Enum
from typing import NamedTuple

from history import DELETE_RETENTION_MS, HOUR_MS, Kind, Record, Settings

from tests.common.processes import check

# Size limits count the headers of records, batches and segments, and the entries that the brokers add to the log.
RECORD_OVERHEAD_BYTES, LOG_OVERHEAD_BYTES = 200, 64 << 10
# Cluster time may differ from the wall clock by half a second.
CLOCK_TOLERANCE_S = 0.6


class Effect(Enum):
    """What the brokers were seen to do, for the statistics."""

    SIZE_RETENTION = "deletion by size"
    TIME_RETENTION = "deletion by age"
    COMPACTION = "compaction of values"
    TOMBSTONE_REMOVAL = "removal of tombstones"
    EVICTION = "eviction"


@dataclass
class Entry:
    """A record that a cluster has acknowledged."""

    record: Record
    offset: int
    # The monotonic time before the record was sent, so ages are never underestimated.
    sent_at: float
    kind: Kind
    is_open: bool

    @property
    def is_committed(self) -> bool:
        return not self.is_open and self.kind != Kind.ABORT


class Read(NamedTuple):
    """One pass of a consumer from the offset `first` to the end of the partition."""

    first: int
    offsets: list[int]
    is_read_committed: bool
    # The log start offset after the pass. Retention may have overtaken the consumer below it.
    log_start: int


class Partition:
    def __init__(self, settings: Settings, is_replicated: bool) -> None:
        self.settings, self.is_replicated = settings, is_replicated
        # Brokers apply a change asynchronously, so replaced settings count until the end of the step.
        self.replaced_settings: list[Settings] = []
        self.entries: dict[int, Entry] = {}
        # The log start offset must be in this range. The minimum follows trims and earlier reads.
        self.min_start = self.max_start = 0
        self.evictable_below = self.compactable_below = 0
        # The offsets that compaction has removed, and those of them that must be absent from every read.
        self.removed: set[int] = set()
        self.durably_removed: set[int] = set()
        # After a restore, retention.ms is paused for as long, but at most for the second value.
        self.restored_at = self.retention_pause_max_s = 0.0
        self.is_restored = False
        self.visible: list[Entry] = []
        self.effects: Counter[Effect] = Counter()

    @property
    def end(self) -> int:
        return next(reversed(self.entries), -1) + 1

    @property
    def has_transactions(self) -> bool:
        return any(entry.kind != Kind.WRITE for entry in self.entries.values())

    def readable_end(self, is_read_committed: bool) -> int:
        """Returns the offset that a consumer must reach. A read_committed consumer stops at the first open transaction."""
        return next((entry.offset for entry in self.entries.values() if entry.is_open and is_read_committed), self.end)

    def append(self, entry: Entry) -> None:
        check(entry.offset >= self.end, f"offset {entry.offset} was acknowledged after offset {self.end - 1}")
        self.entries[entry.offset] = entry

    def end_transaction(self) -> None:
        for entry in self.entries.values():
            entry.is_open = False

    def configure(self, settings: Settings) -> None:
        self.replaced_settings.append(self.settings)
        self.settings = settings

    def trim(self, offset: int) -> None:
        self.min_start, self.max_start = max(self.min_start, offset), max(self.max_start, offset)

    def note_restart(self) -> None:
        """A broker repeats a compaction pass that is not in a checkpoint, so the removed values may be readable until it is done."""
        self.durably_removed.clear()

    def end_step(self) -> None:
        self.update_limits()
        self.replaced_settings.clear()

    def at_restore_point(self) -> Partition:
        """Returns the model of a topic that is restored from a point taken since the last read."""
        self.update_limits()
        restored = copy.copy(self)
        restored.entries = {
            offset: replace(entry, kind=Kind.ABORT, is_open=False) if entry.is_open else entry for offset, entry in self.entries.items()
        }
        # The manual allows older values to be back in a restored topic.
        restored.removed, restored.durably_removed, restored.replaced_settings = set(), set(), []
        restored.is_restored, restored.effects = True, Counter()
        return restored

    def start_for_size(self, limit: int) -> int:
        """Returns the highest log start offset that keeps the newest `limit` bytes."""
        if limit < 0:
            return 0
        size, start = LOG_OVERHEAD_BYTES, self.end
        for entry in reversed(self.entries.values()):
            if size >= limit:
                return start
            size, start = size + entry.record.value_bytes + RECORD_OVERHEAD_BYTES, entry.offset
        return start if size >= limit else 0

    def start_for_age(self, limit_ms: int) -> int:
        """Returns the highest log start offset that keeps the records that are younger than `limit_ms`."""
        now = time.monotonic() + CLOCK_TOLERANCE_S
        if limit_ms < 0 or now < self.restored_at + min(limit_ms / 1000, self.retention_pause_max_s):
            return 0
        expired = [entry.offset for entry in self.entries.values() if now - entry.sent_at >= limit_ms / 1000]
        return expired[-1] + 1 if expired else 0

    def update_limits(self) -> None:
        """Extends the ranges that the brokers may have deleted, evicted or compacted by now."""
        for settings in (*self.replaced_settings, self.settings):
            if settings.compacts:
                self.compactable_below = self.end
            if settings.deletes:
                by_size, by_age = self.start_for_size(settings.retention_bytes), self.start_for_age(settings.retention_ms)
                self.max_start = max(self.max_start, by_size, by_age)
            if settings.is_tiered:
                self.evictable_below = max(self.evictable_below, self.max_start, self.start_for_size(settings.local_retention_bytes))
            else:
                # Disabling tiering deletes the evicted records.
                self.max_start = max(self.max_start, self.evictable_below)

    def first_local_offset(self) -> int | None:
        """Returns the first offset that must be readable without the store, if there is one."""
        self.update_limits()
        # A restored topic may be served from its restore point.
        return self.evictable_below if self.evictable_below < self.end and not self.is_restored else None

    def obsolete(self) -> set[int]:
        """Returns the offsets of the aborted and superseded records that compaction has had a chance to remove."""
        entries = [entry for entry in self.entries.values() if entry.offset < self.compactable_below and not entry.is_open]
        newest = {entry.record.key: entry for entry in entries if entry.is_committed}
        return {entry.offset for entry in entries if newest.get(entry.record.key) is not entry}

    def is_expired_tombstone(self, entry: Entry) -> bool:
        is_old = time.monotonic() + CLOCK_TOLERANCE_S - entry.sent_at >= DELETE_RETENTION_MS / 1000
        return entry.record.is_tombstone and entry.is_committed and entry.offset < self.compactable_below and is_old

    def not_removable(self, entries: Iterable[Entry]) -> list[int]:
        """Returns the offsets of the entries that compaction must keep."""
        obsolete = self.obsolete()
        return [entry.offset for entry in entries if entry.offset not in obsolete and not self.is_expired_tombstone(entry)]

    def check_safety(self, read: Read) -> None:
        """Checks a read that has just ended, and records what it shows to be deleted."""
        self.update_limits()
        self.check_log_start(read)
        expected = list(self.entries.values())
        if read.is_read_committed:
            stable_offset = self.readable_end(is_read_committed=True)
            expected = [entry for entry in expected if entry.is_committed and entry.offset < stable_offset]
        present = set(read.offsets)
        check(read.offsets == sorted(present), f"offsets were read twice or out of order: {read.offsets}")
        unexpected = present - {entry.offset for entry in expected}
        check(not unexpected, f"read_committed returned the aborted or uncommitted offsets {ranges(unexpected)}")

        missing = [entry for entry in expected if entry.offset >= max(read.first, read.log_start) and entry.offset not in present]
        self.check_compaction(present, missing)
        self.count_effects(read, missing)
        self.min_start = read.log_start
        self.removed.update(entry.offset for entry in missing)
        # Replicas compact independently, so a new leader may still have the values.
        if not self.is_replicated:
            self.durably_removed.update(entry.offset for entry in missing)
        if not read.is_read_committed:
            self.visible = [self.entries[offset] for offset in read.offsets if offset >= read.log_start]

    def check_log_start(self, read: Read) -> None:
        lowest = min([read.log_start, *read.offsets[:1]])
        check(lowest >= self.min_start, f"offset {lowest} is in the log, although the records before {self.min_start} were deleted")
        # The log start offset may pass a segment that compaction has emptied.
        lost = self.not_removable(entry for entry in self.entries.values() if self.max_start <= entry.offset < read.log_start)
        left = sum(entry.record.value_bytes for entry in self.entries.values() if entry.offset >= read.log_start)
        check(not lost, f"offsets {ranges(lost)} were deleted, which no limit or trim allows; {left} bytes are left")

    def check_compaction(self, present: set[int], missing: list[Entry]) -> None:
        lost = self.not_removable(missing)
        check(not lost, f"offsets {ranges(lost)} are missing, although compaction may not remove them")
        returned = present & self.durably_removed
        check(not returned, f"offsets {ranges(returned)} are back after compaction removed them")
        # A slow consumer may miss a tombstone, so only those that were already missing from an earlier read count.
        obsolete = self.obsolete()
        for entry in missing:
            if entry.offset in self.removed and entry.offset not in obsolete:
                older = [offset for offset in present if offset < entry.offset and self.is_value_of(offset, entry.record.key)]
                check(not older, f"the tombstone at offset {entry.offset} is gone, but its key has values at offsets {ranges(older)}")

    def is_value_of(self, offset: int, key: bytes) -> bool:
        entry = self.entries[offset]
        return entry.is_committed and entry.record.key == key and not entry.record.is_tombstone

    def count_effects(self, read: Read, missing: list[Entry]) -> None:
        if self.settings.deletes and any(self.min_start <= offset < read.log_start for offset in self.entries):
            by_size, by_age = self.start_for_size(self.settings.retention_bytes), self.start_for_age(self.settings.retention_ms)
            if max(by_size, by_age) > self.min_start:
                self.effects[Effect.SIZE_RETENTION if by_size > by_age else Effect.TIME_RETENTION] += 1
        obsolete = self.obsolete()
        fresh = {entry.offset for entry in missing} - self.removed
        self.effects.update({Effect.COMPACTION if offset in obsolete else Effect.TOMBSTONE_REMOVAL for offset in fresh})

    def largest_segment_bytes(self) -> int:
        """Compaction merges a segment of up to half of `segment.bytes` with the next one."""
        limit = self.settings.segment_bytes
        return limit * 3 // 2 if self.compactable_below > 0 else limit

    def pending_cleanup(self) -> str | None:
        """Describes a liveness promise that did not hold in the last read."""
        settings, offsets = self.settings, {entry.offset for entry in self.visible}
        if settings.deletes:
            size = sum(entry.record.value_bytes for entry in self.visible)
            if settings.retention_bytes >= 0 and size > settings.retention_bytes + self.largest_segment_bytes():
                return f"retention.bytes={settings.retention_bytes} is exceeded by more than a segment: {size} bytes are retained"
            if 0 <= settings.retention_ms < HOUR_MS and offsets and not self.is_restored:
                return f"retention.ms={settings.retention_ms} has not deleted offsets {ranges(offsets)}"
        if settings.compacts and (obsolete := offsets & self.obsolete()):
            return f"compaction has not removed offsets {ranges(obsolete)}"
        if returned := offsets & self.removed:
            return f"offsets {ranges(returned)} are back after compaction removed them"
        return None

    def required_local_start(self) -> int:
        """Returns the offset below which a tiered partition must eventually be evicted."""
        settings = self.settings
        if not settings.is_tiered or settings.local_retention_bytes < 0 or self.is_restored:
            return 0
        if settings.local_retention_bytes == 0 and settings.segment_ms < HOUR_MS:
            return self.end
        size = 0
        for entry in reversed(self.visible):
            size += entry.record.value_bytes
            if size > settings.local_retention_bytes + self.largest_segment_bytes():
                return entry.offset + 1
        return 0


def check_agreement(first: Partition, second: Partition) -> None:
    """Requires that two converged partitions serve the same records, except where the manual leaves the brokers a choice.

    Retention deletes whole segments, tombstones have no deadline, and a compaction that is disabled may have stopped anywhere.
    """
    optional: set[int] = set()
    for partition in (first, second):
        unfinished = set() if partition.settings.compacts else partition.obsolete()
        for offset, entry in partition.entries.items():
            if offset < partition.max_start or offset in unfinished or partition.is_expired_tombstone(entry):
                optional.add(entry.record.number)
    different = ({entry.record.number for entry in first.visible} ^ {entry.record.number for entry in second.visible}) - optional
    check(not different, f"only one of the clusters serves records {ranges(different)}")


def ranges(numbers: Iterable[int]) -> str:
    """Formats numbers as in "1-3, 7"."""
    runs: list[list[int]] = []
    for number in sorted(numbers):
        if runs and runs[-1][1] == number - 1:
            runs[-1][1] = number
        else:
            runs.append([number, number])
    return ", ".join(str(low) if low == high else f"{low}-{high}" for low, high in runs)
