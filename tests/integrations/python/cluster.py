"""What every program here needs: the messages, and a connection to the broker that is to be asked."""

import base64
import os
import pathlib
import sys
import time

import grpc
from timberline.v1 import common_pb2, consumer_pb2, consumer_pb2_grpc, metadata_pb2, metadata_pb2_grpc


# The rest is final, or needs a wait that the error names: docs/reference/errors.md.
RETRIABLE = [grpc.StatusCode.UNAVAILABLE.value[0], grpc.StatusCode.DEADLINE_EXCEEDED.value[0]]
# By default, gRPC refuses responses above 4 MiB, and so any larger record.
OPTIONS = [("grpc.max_receive_message_length", 128 << 20)]


class Refused(SystemExit):
    """One item of a call was refused; the call as such was not."""

    def __init__(self, error):
        super().__init__(f"{error.reason}: {error.message}")
        self.retriable = error.code in RETRIABLE


def accepted(result):
    if result.HasField("error"):
        raise Refused(result.error)
    return result


def connect(address):
    """By TLS and with a login, where the environment names them as it does for `timberline`."""
    ca = os.environ.get("TIMBERLINE_TLS_CA")
    if not ca:
        return grpc.insecure_channel(address, OPTIONS)
    credentials = grpc.ssl_channel_credentials(pathlib.Path(ca).read_bytes())
    user = os.environ.get("TIMBERLINE_USER")
    if user:
        pair = f"{user}:{os.environ['TIMBERLINE_PASSWORD']}".encode()
        login = [("authorization", "Basic " + base64.b64encode(pair).decode())]
        with_each_call = grpc.metadata_call_credentials(lambda _, done: done(login, None))
        credentials = grpc.composite_channel_credentials(credentials, with_each_call)
    return grpc.secure_channel(address, credentials, OPTIONS)


class Cluster:
    def __init__(self, bootstrap):
        self.bootstrap = bootstrap.split(",")
        self.leaders = {}
        self.channels = {}

    def channel(self, address):
        if address not in self.channels:
            self.channels[address] = connect(address)
        return self.channels[address]

    def any(self, ask):
        """Asks the broker that answered last, and when it doesn't, the next one."""
        rotate = lambda: self.bootstrap.append(self.bootstrap.pop(0))
        return self.again(ask, lambda: self.bootstrap[0], rotate)

    def leader(self, topic, partition, ask):
        """Asks the leader of a partition, which is another one when a broker goes."""
        forget = lambda: self.leaders.pop((topic, partition), None)
        return self.again(ask, lambda: self.leader_address(topic, partition), forget)

    def fetch(self, topic: str, partition: int, offset: int, max_records: int = 0) -> consumer_pb2.FetchOnceResponse:
        """Reads from an offset, or from the first remaining record if that one was deleted."""
        service = consumer_pb2_grpc.ConsumerServiceStub
        while True:
            request = consumer_pb2.FetchOnceRequest(topic=named(topic), partition=partition, offset=offset, max_records=max_records)
            try:
                return self.leader(topic, partition, lambda channel: service(channel).FetchOnce(request, timeout=30))
            except grpc.RpcError as error:
                if error.code() != grpc.StatusCode.OUT_OF_RANGE:
                    raise
                item = consumer_pb2.ListOffsetsItem(topic=named(topic), partition=partition, earliest=True)
                earliest = consumer_pb2.ListOffsetsRequest(items=[item])
                start = self.any(lambda channel: accepted(service(channel).ListOffsets(earliest, timeout=5).results[0])).offset
                # An offset beyond the end needs an operator's decision.
                if start <= offset:
                    raise
                print(f"offsets {offset} to {start - 1} of {topic}/{partition} were deleted", file=sys.stderr)
                offset = start

    def leader_address(self, topic, partition):
        if (topic, partition) not in self.leaders:
            metadata = self.metadata(topic)
            brokers = {broker.broker_id: broker.address for broker in metadata.cluster.brokers}
            leaders = {one.partition: one.leader_id for one in metadata.topics[0].partitions}
            if partition not in leaders:
                raise SystemExit(f"{topic} has no partition {partition}")
            # Without a leader anybody says so, and it is tried again.
            self.leaders[topic, partition] = brokers.get(leaders[partition], self.bootstrap[0])
        return self.leaders[topic, partition]

    def metadata(self, topic):
        request = metadata_pb2.GetMetadataRequest(topics=[named(topic)])
        metadata = self.any(lambda channel: metadata_pb2_grpc.MetadataServiceStub(channel).GetMetadata(request, timeout=2))
        if metadata.unknown:
            raise SystemExit(f"no topic named {topic}")
        return metadata

    def again(self, ask, address, forget, attempts=60):
        """What is retriable may be otherwise a moment later."""
        for attempt in range(attempts):
            try:
                return ask(self.channel(address()))
            except (grpc.RpcError, Refused) as error:
                retriable = error.retriable if isinstance(error, Refused) else error.code().value[0] in RETRIABLE
                if not retriable or attempt == attempts - 1:
                    raise
                forget()
                time.sleep(0.1)


def named(topic):
    return common_pb2.TopicRef(name=topic)
