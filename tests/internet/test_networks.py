"""Networks on which MPI and gloo hang: the job runs, or says what is wrong and what to do."""

from __future__ import annotations

import re
import sys

import pytest

from integration.on_hosts import interpreter
from internet.places import TRAINING, on_both, places, typed
from support.pages import ROOT
from testbed.internet import DESKTOP, PUBLIC, RENTED, name_hosts, separate, shell

TRAINED = "2 workers on hosts 1+1: [1. 2. 3.]\n"
RUN = "localsgd run --hosts h0,h1 train.py"
# As Tailscale makes it: single addresses, and here another name on each host.
VPN = """
ip link add vpn{own} type vxlan id 1 dstport 4789 remote 10.77.0.{other}
ip link set vpn{own} mtu 1280 up
ip addr add 100.64.0.{own}/32 dev vpn{own}; ip route add 100.64.0.{other} dev vpn{own}
"""


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "train.py").write_text((ROOT / "tests/support/regression.py").read_text())
    return tmp_path


def drop(hosts, packets, on=(0, 1)):
    """Makes the firewall of hosts drop these packets from eth0."""
    chain = f"type filter hook input priority 0; iifname eth0 {packets} drop;"
    for host in on:
        shell(hosts, host, f"nft 'table ip own {{ chain in {{ {chain} }}; }}'")


def close_ports(hosts, but, on=(0, 1)):
    drop(hosts, f"ct state new tcp dport != {{ {but} }}", on)


def add_vpn(hosts):
    for host in (0, 1):
        shell(hosts, host, VPN.format(own=1 + host, other=2 - host))


def test_hosts_that_are_named_in_a_vpn_use_only_that():
    with places(2) as hosts:
        add_vpn(hosts)
        drop(hosts, "ip protocol tcp")
        shell(hosts, 0, "printf '100.64.0.1 h0\\n100.64.0.2 h1\\n' > /dev/shm/hosts")
        ended = typed(hosts, 0, RUN)
        plain = typed(
            hosts, 0, f"mpirun --allow-run-as-root --host h0,h1 {sys.executable} train.py"
        )
    assert (ended.returncode, ended.stdout, ended.stderr) == (0, TRAINED, "")
    assert plain.returncode != 0
    assert re.search(
        r"rank 0 on h0 \(10.77.0.1\) cannot reach another host at 10.77.0.2, TCP port \d+: no "
        r"answer within 20 s.* OMPI_MCA_btl_tcp_if_include",
        plain.stderr,
    )


def test_a_closed_firewall_is_named_and_another_network_is_used_if_there_is_one(folder):
    with places(2) as hosts:
        close_ports(hosts, "22, 29500", on=[1])
        refused = typed(hosts, 0, RUN)
        (folder / "torch_train.py").write_text(TRAINING)
        torchrun = "torchrun --nnodes 2 --node-rank $NODE --master-addr h0 torch_train.py"
        with_torchrun = on_both(hosts, torchrun, [{"NODE": "0"}, {"NODE": "1"}])
        add_vpn(hosts)
        ended = typed(hosts, 0, RUN)
    words = (
        r"\(10.77.0.1 on eth0\) cannot reach h1 .*at 10.77.0.2, TCP port \d+: no answer.*firewall"
    )
    assert refused.returncode == 127
    assert re.fullmatch(f"localsgd: h0 {words}.*\n", refused.stderr)
    assert all(it.returncode != 0 and re.search(words, it.stderr) for it in with_torchrun)
    assert (ended.returncode, ended.stdout) == (0, TRAINED), ended.stderr


def test_a_link_that_loses_large_packets_is_named_with_the_mtu_that_works():
    with places(2) as hosts:
        # Otherwise the interfaces hand over many packets as one.
        for host in (0, 1):
            shell(hosts, host, "ip link set eth0 gso_max_segs 1")
        drop(hosts, "ip length > 1300")
        shown = typed(hosts, 0, "localsgd info --hosts h0,h1")
        for command, host in re.findall(r"`(ip link [^`]*)` on h(\d)", shown.stderr):
            shell(hosts, int(host), command)
        ended = typed(hosts, 0, RUN)
    assert shown.returncode == 127
    assert "large ones are lost. Lower the MTU: run `ip link set eth0 mtu 1280`" in shown.stderr
    assert (ended.returncode, ended.stdout) == (0, TRAINED), ended.stderr


def test_ipv6_addresses_that_lead_nowhere_and_a_public_address_of_a_cloud_do_no_harm():
    """The second host is named by an address that a router translates to its own."""
    with places(2) as hosts:
        for host in (0, 1):
            enable = "echo 0 > /proc/sys/net/ipv6/conf/eth0/disable_ipv6"
            shell(hosts, host, f"{enable}; ip addr add fd00:{host}::1/64 dev eth0 nodad")
        chain = "type nat hook output priority -100; ip daddr 10.77.9.9 dnat to 10.77.0.2;"
        shell(hosts, 0, f"nft 'table ip cloud {{ chain out {{ {chain} }}; }}'")
        name_hosts(hosts, {"10.77.9.9": ("10.77.9.9", 1)})
        ended = typed(hosts, 0, "localsgd run --hosts h0,10.77.9.9 train.py")
        mpich = typed(hosts, 0, RUN, interpreter("mpich"))
    for job in (ended, mpich):
        assert (job.returncode, job.stdout) == (0, TRAINED), job.stderr


def test_a_host_behind_nat_is_told_to_use_a_vpn():
    with places(3) as hosts:
        separate(hosts)
        shell(hosts, RENTED, "nft delete table ip firewall")
        name_hosts(hosts, {"rented": (PUBLIC, RENTED)})
        ended = typed(hosts, DESKTOP, "localsgd run --hosts localhost,rented train.py")
    assert ended.returncode == 127
    assert "rented (10.77.0.2 on eth0) cannot reach localhost at 192.168.1.5" in ended.stderr
    assert "in separate networks: join the hosts by a VPN" in ended.stderr


TRAINER = """
import os, torch
from functools import partial
import localsgd.frameworks
from localsgd.torch import LocalSGD
from transformers import Trainer, TrainingArguments

class Model(torch.nn.Linear):
    def forward(self, x, labels):
        y = super().forward(x)
        return {"loss": (y - labels).square().mean(), "logits": y}

comm = localsgd.frameworks.connect()
data = [{"x": torch.tensor([i / 16]), "labels": torch.tensor([float(i)])} for i in range(15)]
arguments = TrainingArguments(
    "out", max_steps=4, per_device_train_batch_size=2, report_to="none", disable_tqdm=True,
    use_cpu=True,
)
trainer = Trainer(Model(1, 1), arguments, train_dataset=data)
localsgd.frameworks.attach(trainer, partial(LocalSGD, period=2))
trainer.train()
assert len(set(comm.collect(trainer.model.weight.item()))) == 1
assert trainer.predict(data).label_ids.flatten().tolist() == list(range(15))
print("trained on", arguments.world_size)
"""


def test_one_range_of_open_ports_is_enough_for_a_trainer_and_for_mpich(folder):
    (folder / "trainer.py").write_text(TRAINER)
    run = "localsgd run --hosts h0,h1 --ports 50000-50099"
    with places(2) as hosts:
        close_ports(hosts, "22, 50000-50099")
        trainer = typed(hosts, 0, f"{run} trainer.py", HF_HUB_OFFLINE="1")
        mpich = typed(hosts, 0, f"{run} train.py", interpreter("mpich"))
    assert (trainer.returncode, trainer.stdout.count("trained on 2")) == (0, 2), trainer.stderr
    assert (mpich.returncode, mpich.stdout) == (0, TRAINED), mpich.stderr


def test_the_four_variables_of_earlier_releases_still_choose_the_ports():
    variables = {
        "LOCALSGD_PORTS": "50200-50299",
        "OMPI_MCA_btl_tcp_port_min_v4": "50000",
        "OMPI_MCA_btl_tcp_port_range_v4": "100",
        "PRTE_MCA_oob_tcp_dynamic_ipv4_ports": "50100",
    }
    with places(2) as hosts:
        close_ports(hosts, "22, 50000-50299")
        ended = typed(hosts, 0, RUN, **variables)
    assert (ended.returncode, ended.stdout) == (0, TRAINED), ended.stderr
