from contextlib import closing

import pytest

from tests.operations.pods.release import Release


@pytest.fixture
def release():
    with closing(Release()) as created:
        yield created
        # pytest shows this only for a failed test.
        created.describe()
