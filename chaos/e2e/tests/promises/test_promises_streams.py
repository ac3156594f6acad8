"""The Neighbours oracle for streams: two tenants open, stall and abandon them, and others must not notice."""

import json
import os
import random
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from cluster import wait
from neighbourhood import neighbourhood
from streams import Hog, streaming_routes
from test_promises import SEEDS

# Above every limit of the testbed. That of links is the highest.
PAST_ANY_LIMIT = 600
# A stream has its client's socket, and at most this many others and pipes.
DESCRIPTORS_PER_STREAM = 6
# What the daemon may keep of its own, such as open packs and idle threads.
SPARE_DESCRIPTORS, SPARE_THREADS = 16, 16
# Seconds. An idle connection lasts 10.
RETURN_DELAY_MAX = 20
# Every stream has buffers: a download has about 10 MiB, and a session up to 0.5.
MEMORY_MIB_MAX = 768


# A seed keeps two cores busy for half a minute.
@pytest.mark.parametrize("seed", SEEDS[:1] if os.environ.get("HOLDFAST_QUICK") else SEEDS)
def test_stalled_streams(seed):
    rng = random.Random(seed)
    with neighbourhood(MEMORY_MIB_MAX) as testbed, ThreadPoolExecutor() as pool:
        cluster, idle = testbed.cluster, testbed.idle
        closing, revoked = hogs = list(pool.map(lambda name: Hog(testbed.node, name), ("red", "green")))
        sessions, downloads, forbidden, uploads = map(list, closing.kinds())
        kinds = sessions + downloads + forbidden + uploads
        routes = set(streaming_routes(json.loads(cluster.http("GET", "/openapi.json", token=closing.token)[1])))
        unopened = routes - {" ".join(kind.split()[:2]) for kind in kinds}
        assert routes and not unopened, f"streams.py cannot open {unopened}"

        def open_both(kind, most):
            started, counts = time.monotonic(), list(pool.map(lambda hog: hog.open(kind, most), hogs))
            if most == PAST_ANY_LIMIT:
                print(f"{kind}: {counts} in {time.monotonic() - started:.1f} s, {testbed.usage()}")
            return counts

        def is_idle():
            usage = testbed.usage()
            return usage.descriptors <= quiet + SPARE_DESCRIPTORS and usage.threads <= idle.threads + SPARE_THREADS

        quiet, held = testbed.usage().descriptors, 0
        try:
            for kind in rng.sample(kinds, len(kinds)):
                count = rng.randint(1, 2)
                assert open_both(kind, count) == [0 if kind in forbidden else count] * 2, kind
                held += 2 * count
            # Consecutive seeds take every kind to its limit.
            filled = {}
            for group in (sessions, downloads, uploads):
                kind = group[(seed - 1) % len(group)]
                filled[kind] = open_both(kind, PAST_ANY_LIMIT)
                assert max(filled[kind]) < PAST_ANY_LIMIT, f"{kind} has no limit"
                held += sum(filled[kind])
                # Stalled uploads use up a tenant's requests, which would hide every other limit.
                if group is downloads:
                    held += sum(sum(open_both(other, 1)) for other in sessions + downloads)
                if group is not sessions:
                    testbed.check_others_are_served()
            assert testbed.peak.descriptors <= quiet + DESCRIPTORS_PER_STREAM * held

            # One tenant disconnects. The other loses its token, and keeps its connections open.
            closing.abandon()
            cluster.ok("token", "revoke", revoked.token_id)
            wait(is_idle, f"the daemon to return to {quiet} descriptors and {idle.threads} threads", RETURN_DELAY_MAX)
            revoked.sign_in()
            # A leaked permit does not show in /proc.
            for kind, before in filled.items():
                index = rng.randrange(2)
                assert hogs[index].open(kind, before[index]) == before[index], f"{kind} was not returned"
        finally:
            print(f"at the end: {testbed.usage()}")
            for hog in hogs:
                hog.abandon()
