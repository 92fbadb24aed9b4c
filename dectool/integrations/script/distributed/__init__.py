"""``torch.distributed`` on a rank's communicator."""

from dectool.integrations.script.distributed._setup import (
    free_groups as free_groups,
    install as install,
)
from dectool.integrations.script.distributed._threads import finish_helpers as finish_helpers
from dectool.integrations.script.distributed._work import finish_collectives as finish_collectives

__all__: list[str] = []
