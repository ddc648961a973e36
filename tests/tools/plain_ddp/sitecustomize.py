"""Keeps a tool that runs with torch's own DDP from hanging after its last step.

If DDP is freed after ``destroy_process_group``, it joins gloo's threads while it holds the
interpreter, and these may still need that to free a tensor. ``localsgd wrap`` keeps the group.
"""

import os

if "RANK" in os.environ:
    import torch.distributed as dist

    from localsgd.torch.distributed.ending import wait_for_gloo

    def destroy_when_idle(group=None, destroy=dist.destroy_process_group):
        wait_for_gloo()
        destroy(group)

    dist.destroy_process_group = destroy_when_idle
