"""aio.py write BOOTSTRAP TOPIC FROM TO | read BOOTSTRAP TOPIC GROUP: produces or consumes numbers with aiokafka.

`read` stops after five seconds without records.

aio.py transact BOOTSTRAP TOPIC FROM TO: the same numbers in transactions, some of which are aborted first.

aio.py lines BOOTSTRAP TOPIC: the client of scenarios/retries.py.
"""

import asyncio
import sys

from aiokafka import AIOKafkaConsumer, AIOKafkaProducer
from aiokafka.errors import KafkaError, ProducerFenced

# Records of a transaction.
TRANSACTION = 50


async def write(bootstrap: str, topic: str, first: int, last: int) -> None:
    async with AIOKafkaProducer(
        bootstrap_servers=bootstrap, enable_idempotence=True, compression_type="lz4"
    ) as producer:
        sent = []
        for number in range(first, last + 1):
            key = str(number % 17).encode()
            sent.append(await producer.send(topic, str(number).encode(), key, headers=[("number", b"yes")]))
            if number % 100 == 0:
                await asyncio.sleep(0.2)
        await asyncio.gather(*sent)


async def lines(bootstrap: str, topic: str) -> None:
    async with AIOKafkaProducer(bootstrap_servers=bootstrap, enable_idempotence=True) as producer:
        while line := await asyncio.to_thread(sys.stdin.readline):
            await producer.send_and_wait(topic, line.rstrip("\n").encode())


class Regret(Exception):
    """Aborts a transaction on purpose."""


async def transact(bootstrap: str, topic: str, first: int, last: int) -> None:
    async with AIOKafkaProducer(bootstrap_servers=bootstrap, transactional_id=topic) as producer:
        for count, begin in enumerate(range(first, last + 1, TRANSACTION)):
            numbers = range(begin, min(begin + TRANSACTION, last + 1))
            regrets = count % 4 == 0
            while not await commit(producer, topic, numbers, regrets):
                regrets = False
            await asyncio.sleep(0.1)


async def commit(producer: AIOKafkaProducer, topic: str, numbers: range, regrets: bool) -> bool:
    try:
        async with producer.transaction():
            sent = [await producer.send(topic, str(number).encode(), str(number % 17).encode()) for number in numbers]
            await asyncio.gather(*sent)
            if regrets:
                raise Regret
    except ProducerFenced:
        raise
    except (Regret, KafkaError):
        return False
    return True


async def read(bootstrap: str, topic: str, group: str) -> None:
    async with AIOKafkaConsumer(
        topic, bootstrap_servers=bootstrap, group_id=group, auto_offset_reset="earliest"
    ) as consumer:
        patience = 15.0
        while True:
            try:
                message = await asyncio.wait_for(consumer.getone(), patience)
            except TimeoutError:
                return
            print(message.value.decode(), flush=True)
            patience = 5.0


if __name__ == "__main__":
    if sys.argv[1] in ("write", "transact"):
        does = write if sys.argv[1] == "write" else transact
        asyncio.run(does(sys.argv[2], sys.argv[3], int(sys.argv[4]), int(sys.argv[5])))
    elif sys.argv[1] == "lines":
        asyncio.run(lines(*sys.argv[2:4]))
    else:
        asyncio.run(read(*sys.argv[2:5]))
