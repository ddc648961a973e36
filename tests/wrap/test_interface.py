"""Which network interface ``localsgd wrap`` gives to gloo and NCCL."""

from __future__ import annotations

import pytest

from localsgd.comm.machine import addresses
from localsgd.torch.distributed import interfaces

pytestmark = pytest.mark.main


@pytest.mark.parametrize(
    ("variables", "chosen"),
    [
        ({}, "wg0"),
        ({"LOCALSGD_LISTEN": "eth0"}, "eth0"),
        ({"GLOO_SOCKET_IFNAME": "eth0"}, None),
        ({"LOCAL_WORLD_SIZE": "2"}, None),
        ({"MASTER_ADDR": "localhost"}, None),
        ({"MASTER_ADDR": ""}, None),
    ],
)
def test_it_leads_to_the_first_of_several_hosts_unless_the_user_has_chosen(
    monkeypatch, variables, chosen
):
    own = {"lo": "127.0.0.1", "eth0": "192.168.1.6", "wg0": "10.8.0.2"}
    monkeypatch.setattr(addresses, "own_interfaces", lambda: own)
    monkeypatch.setattr(interfaces, "route_to", {"10.8.0.1": "10.8.0.2"}.get)
    for name in ("GLOO_SOCKET_IFNAME", "LOCALSGD_LISTEN"):
        monkeypatch.delenv(name, raising=False)
    of_torchrun = {"MASTER_ADDR": "10.8.0.1", "WORLD_SIZE": "2", "LOCAL_WORLD_SIZE": "1"}
    for name, value in {**of_torchrun, **variables}.items():
        monkeypatch.setenv(name, value)
    assert interfaces.interface_to_first_host() == chosen
