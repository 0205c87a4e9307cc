"""A pytest plug-in that adds the brokers' logs and health reports to a failure."""

import pytest

from tests.common.brokers import OPEN_CLUSTERS


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport():
    result = yield
    if result.failed:
        result.sections += [("brokers", cluster.failure_report()) for cluster in OPEN_CLUSTERS]
    return result
