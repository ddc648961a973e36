"""``--shard-per-host``: a library shards within each host, and ``AutoSGD`` works between hosts.

Each library has one file with all its private names. ``hosts.py`` has the groups of ranks, and
``shards.py`` gives this rank's shards to a ``Training``.

With ``distribute_tensor``, FSDP1's ``sync_module_states`` and ZeRO's ``GatheredParameters``, the
other hosts have rank 0's values when the call returns. The hosts first compare digests, so a tensor
crosses the link once, or not at all if they have it. A broadcast that the program itself calls, as
accelerate does with ``fsdp_cpu_ram_efficient_loading`` and FSDP2, always crosses the link.

These are refused before the first step:

- With any library: hosts with different numbers of ranks; tensor, pipeline or expert parallelism;
  an optimizer that steps during the backward pass; a version that lacks the patched private names.
- With FSDP2: torch's context parallelism between hosts. Within a host that is left as it is, and
  untested.
- With FSDP1: ``NO_SHARD``, or one rank on each host.
- With DeepSpeed: training without ZeRO, though a frozen model may use stage 0; fp16; stage 1 with
  bf16 and a ``grad_accum_dtype`` of fp32; sequence parallelism, Muon, ZenFlow and
  ``zero_quantized_gradients``; a ``zero_hpz_partition_size`` that does not divide a host's ranks.
- DeepSpeed's offloading to ``nvme``, with a ``ratio`` below 1, or with ``super_offload``.

These fail with the library's own error:

- With FSDP2: code that expects a mesh of one dimension, such as a loader that builds DTensors on
  the program's own mesh.
- With FSDP1: communication hooks, and ``LOCAL_STATE_DICT``; use a sharded or full state dict.

With ZeRO, the hosts average their gradients in ``engine.step()``. Before that,
``safe_get_full_grad`` returns the mean of one host.

Frozen weights cross the link once if they differ at the start, and never again. In local steps, the
same safeguards apply as with DDP, but each rank keeps its buffers. Several models or DeepSpeed
engines may train in turns. If an FSDP program keeps its own master weights for the optimizer, all
steps are synchronous.

With FSDP's ``CPUOffload`` or ``CPUOffloadPolicy``, and with ZeRO's ``offload_optimizer`` or
``offload_param`` to ``"cpu"``, rounds work on the shards in host memory. Each host then needs
memory for the whole model and its optimizer. This is tested with DeepSpeed 0.20.4 on the CPU, and
with FSDP on a simulated accelerator.
"""
