"""Clusters for the tests."""

from contextlib import ExitStack, closing

import pytest

from tests.integrations.delays.support import ApiCluster
from tests.integrations.registry.conftest import SMALL


@pytest.fixture
def start(tmp_path_factory):
    with ExitStack() as stack:

        def start_cluster(size=1, settings=None):
            cluster = stack.enter_context(closing(ApiCluster(tmp_path_factory.mktemp("cluster"), size, SMALL | (settings or {}))))
            cluster.start()
            return cluster

        yield start_cluster


@pytest.fixture
def cluster(start):
    return start()
