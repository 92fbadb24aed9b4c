"""How the workers of one attempt of torchrun agree on a name for it.

``TORCHELASTIC_RESTART_COUNT`` is no such name: each node counts only its own failures.
"""

from __future__ import annotations

import hashlib
import json
import os
import socket
import time
from typing import Any


def meet_workers(store: Any, rank: int, size: int) -> tuple[str, list[int]]:
    """Return a job name unique to the current workers, and the node index of each worker.

    After a restart, the store still has the keys of earlier workers. So rank 0 proposes the list of
    random names that it finds, until every rank has confirmed that its own is in it.

    Raises:
        TimeoutError: Not all have come within the store's timeout; it may also raise its own error.
    """
    # A name is a random token, and the identity of the worker's node.
    own_name = json.dumps([os.urandom(8).hex(), os.environ.get("GROUP_RANK", socket.gethostname())])
    store.set(f"dectool/worker/{rank}", own_name)
    deadline = time.monotonic() + store.timeout.total_seconds()
    while time.monotonic() < deadline:
        if rank == 0:
            names = [store.get(f"dectool/worker/{k}").decode() for k in range(size)]
            store.set("dectool/workers", json.dumps(names))
        proposal = store.get("dectool/workers")
        # The name depends on the random tokens, so old confirmations do not count for it.
        job = hashlib.sha256(proposal).hexdigest()[:16]
        workers = json.loads(proposal)
        # A slice, since a list from an earlier attempt may be shorter.
        if workers[rank : rank + 1] == [own_name]:
            store.set(f"dectool/{job}/confirmed/{rank}", "")
            if store.check([f"dectool/{job}/confirmed/{k}" for k in range(size)]):
                # Number the nodes in the order of their lowest ranks.
                nodes = [json.loads(worker)[1] for worker in workers]
                distinct = [*dict.fromkeys(nodes)]
                return job, [distinct.index(node) for node in nodes]
        time.sleep(0.02)
    raise TimeoutError
