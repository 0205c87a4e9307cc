"""Clusters for the tests."""

from contextlib import ExitStack, closing

import pytest

from tests.common.brokers import STABLE_LEADERS
from tests.integrations.registry.servers import RegistryCluster

SMALL = STABLE_LEADERS | {"storage.journal_bytes": "16MiB", "storage.pool_bytes": "0B", "kafka.first_rebalance_delay": "0ms"}


@pytest.fixture
def start(tmp_path_factory):
    with ExitStack() as stack:

        def start_cluster(size=1, settings=None):
            cluster = stack.enter_context(closing(RegistryCluster(tmp_path_factory.mktemp("cluster"), size, SMALL | (settings or {}))))
            cluster.start()
            return cluster

        yield start_cluster


@pytest.fixture
def cluster(start):
    return start()
