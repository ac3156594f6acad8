import pytest

from holdfast_site import member_site, trusted_site
from slurm_site import real_site
from transcripts import FIRST_REAL_JOB_ID


@pytest.fixture(scope="session")
def ours():
    """Holdfast, for a sandboxed member in a workspace."""
    with member_site() as site:
        yield site


@pytest.fixture(scope="session")
def real(ours):
    """Debian's Slurm. It starts second, because `ours` moves the tests into a new network namespace."""
    with real_site(FIRST_REAL_JOB_ID) as site:
        yield site


@pytest.fixture
def trusted():
    """Holdfast, for a trusted tenant, whose jobs can connect back to the submitter."""
    with trusted_site() as site:
        yield site
