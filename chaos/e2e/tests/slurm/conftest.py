import pytest

from slurm_site import real_site
from transcripts import FIRST_REAL_JOB_ID


@pytest.fixture(scope="session")
def real():
    """Debian's Slurm."""
    with real_site(FIRST_REAL_JOB_ID) as site:
        yield site


@pytest.fixture(scope="session")
def ours():
    """The site under test, for a sandboxed member in a workspace. A second real Slurm stands in for Holdfast."""
    with real_site() as site:
        yield site


@pytest.fixture(scope="session")
def trusted(ours):
    """The site under test, for a trusted tenant, whose jobs can connect back to the submitter."""
    return ours
