"""The pytest plugin."""

# mypy: allow-untyped-decorators

from collections.abc import Iterator

import pytest  # type: ignore[import-not-found, unused-ignore]

from . import Broker, start_broker


@pytest.fixture
def timberline() -> Iterator[Broker]:
    """A new, empty broker."""
    with start_broker() as broker:
        yield broker


@pytest.fixture
def timberline_cluster() -> Iterator[Broker]:
    """A new, empty cluster of three brokers."""
    with start_broker(brokers=3) as cluster:
        yield cluster
