"""``localsgd wrap``: AutoSGD in a program that uses DDP and knows nothing of localsgd.

Nothing here is for programs to import. docs/architecture.md explains the parts.

These files patch other libraries:

- ``startup/sitecustomize.py``, to find wrappers, optimizers and passes, and choose the network:
  ``__init__`` and ``__setstate__`` of ``DistributedDataParallel`` and ``Optimizer``;
  ``torch.autograd.backward``; ``_new_process_group_helper``.
- ``calls.py``, to count steps, and run rounds: ``Optimizer.profile_hook_step``; ``zero_grad`` of
  ``Optimizer`` and ``Module``; ``GradScaler.step``; ``__enter__`` and ``__exit__`` of ``Join``;
  with ``--shard-per-host``, ``_update_default_pg``.
- ``ddp.py``, to change how gradients and buffers are shared: DDP's ``_pre_forward``,
  ``_sync_buffers``, ``register_comm_hook`` and ``_register_builtin_comm_hook``;
  ``_sync_module_states``; ``prepare_for_backward`` and ``_set_forward_pass_work_handle`` of
  ``Reducer``; a wrapper's ``reducer`` and ``logger``.
- ``join.py``, to let ranks without data take part in rounds: a ``Join``'s ``_enable`` and
  ``_get_num_nonjoined_procs``.
- ``stalls.py``, to name the places where ranks wait: the collectives of ``ProcessGroup``, and
  ``wait`` of their results.
- ``trainers.py``, to keep statistics off the link: ``gather`` and ``gather_for_metrics`` of
  ``Accelerator``; ``store_flos`` and ``_evaluate`` of ``Trainer``.
- ``handlers.py``, to run a handler at the step that ``signals.py`` agrees on: ``signal.signal`` and
  ``getsignal``; if the program has handlers, these, ``SIGURG``, ``os._exit``, and Python's wakeup
  descriptor if it is free.
- ``calls.py``, to run a held handler before the training ends: DDP's ``_pre_forward``; a
  ``DataLoader``'s ``__next__`` and ``_error_if_any_worker_fails``; ``destroy_process_group`` and
  ``_update_default_pg``.
- ``preemption.py``, to stop all hosts at one step: ``_enable_checkpoint`` of a ``Trainer``'s JIT
  checkpoints; Lightning's ``_broadcast_sigterm_tensor``, and its handler of ``SIGTERM``.
- ``../torch/comm/process_group.py``, to count the messages that NCCL does not number: ``send`` and
  ``recv`` of ``ProcessGroup``, if an optimizer may communicate.
- ``../torch/training/scales.py``, to make scales equal: a ``GradScaler``'s ``update``, for one
  call.
- ``sharded/fsdp2.py``, to shard within a host, and send a model once: ``_get_mesh_info`` (in older
  torch, the classes of its result), ``_get_post_forward_mesh_info``, ``FSDPParamGroup.lazy_init``,
  ``foreach_reduce``; ``mesh_broadcast``; ``_context_parallel_buffers``.
- ``sharded/checkpoints.py``, to save the first host's model, and load it on each:
  ``dedup_save_plans``, ``execute_save`` and ``_create_chunk_sharded_tensor`` of
  ``torch.distributed.checkpoint``; ``_all_gather_sharded_tensor``.
- ``sharded/hosts.py``, to keep the program's timeout: ``_get_default_timeout``, while it makes
  groups.
- ``sharded/fsdp1.py``, to shard within a host, and send a model once:
  ``FullyShardedDataParallel.__init__``, ``FlatParamHandle.init_flat_param_attributes``,
  ``_reduce_grad``; ``_sync_module_params_and_buffers`` and ``_sync_params_and_buffers``.
- ``sharded/zero.py``, to shard within a host, and run rounds: DeepSpeed's ``_clone_world_group``,
  ``_create_zero_param_parallel_group`` and ``zero.Init.__init__``; ``__enter__`` and ``__exit__``
  of ``GatheredParameters``; its engine's ``_configure_distributed_model``, ``_configure_optimizer``
  and ``save_checkpoint``; the ``step`` of ZeRO's optimizer.
"""
