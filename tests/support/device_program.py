"""The program of ``situations.py`` with its model on a device."""

from __future__ import annotations

import torch

from support.accelerator import device_of
from support.situations import SHAPES
from support.tensor_program import TensorProgram


class CpuProgram(TensorProgram):
    """With the optimizer's kernels that a device gets, whose default depends on the device."""

    def optimizer(self, kind, layers, **numbers):
        kernels = {} if kind == "LBFGS" else {"foreach": False}
        return super().optimizer(kind, layers, **kernels, **numbers)


class DeviceProgram(CpuProgram):
    def make_model(self):
        super().make_model()
        self.device = device_of(self.comm.rank)
        self.model.to(self.device)

    def arrays(self, layer):
        return [param.detach().cpu().numpy() for param in self.model[layer]]

    def set_values(self, saved):
        params = [param for layer in SHAPES for param in self.model[layer]]
        for param, values in zip(params, saved, strict=True):
            param.detach().copy_(torch.from_numpy(values))

    def replace(self, layer, seed):
        super().replace(layer, seed)
        self.model.to(self.device)

    def inputs(self, batch):
        # A copy of pageable memory would wait for the device, which can hide a missing wait.
        return torch.from_numpy(batch).pin_memory().to(self.device, non_blocking=True)
