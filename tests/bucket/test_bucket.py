"""Runs in a real S3 server. ``make test-bucket`` installs it, and runs these tests."""

import os
import socket
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest

from localsgd import solo
from localsgd.sites import Bucket, Client, stores
from support.site_jobs import assert_once_per_epoch, count_samples, in_threads
from support.watchdog import WAIT_S, run_program
from testbed.seaweed import BUCKET, seaweed


@pytest.fixture(scope="module")
def server():
    with seaweed() as started:
        yield started


def test_objects_are_created_once_and_listed_beyond_the_first_page(server):
    store, keys = server.store("plain"), [f"many/{number:04d}" for number in range(1010)]
    assert store.create("a/b", b"12345") and not store.create("a/b", b"6")
    assert [store.get("a/b", 5), store.get("a/b", 4), store.get("a/c", 5)] == [b"12345", b"", None]
    with ThreadPoolExecutor(8) as pool:
        assert all(pool.map(store.create, keys, [b""] * len(keys)))
    assert sorted(store.keys("many")) == keys and store.keys("man") == []
    store.delete(["a/b", "a/c"])
    assert store.keys("a") == [] and server.store("plain-2").keys("many") == []


def test_a_write_larger_than_a_multipart_upload_is_conditional_too(server):
    store = server.store("large")
    assert store.create("a/b", bytes(12 << 20)) and not store.create("a/b", b"1" * (12 << 20))
    assert store.get("a/b", 12 << 20) == bytes(12 << 20)


def test_three_jobs_train_each_sample_once_and_the_commands_read_the_run(server, tmp_path):
    job = partial(count_samples, store=server.store("three"), samples=150, epochs=2)
    found = in_threads(*(partial(job, solo(), batch=batch) for batch in (2, 3, 5)))
    for model, _ in found:
        assert_once_per_epoch(server.store("three"), [it for _, it in found], model, epochs=2)
    environment = {**os.environ, **server.environment}
    for words in (["status"], ["export", tmp_path / "model"]):
        command = [sys.executable, "-m", "localsgd.cli", words[0], f"s3://{BUCKET}/three"]
        ran = run_program([*command, *words[1:]], env=environment)
        assert ran.returncode == 0 and "300 of 300 samples" in ran.stdout, ran.stderr
    store = server.store("three")
    stored = [store.get(key, 1 << 20) for it in ("log", "snapshots") for key in store.keys(it)]
    # An object above the limit is read as empty, and would pass unseen.
    assert len(stored) > 1 and all(stored)
    assert not any(b"dummy" in data for data in stored)


def test_wrong_credentials_are_reported_without_being_printed(server):
    with pytest.raises(OSError, match="cannot read s3://runs/secret: .*403") as raised:
        count_samples(solo(), server.store("secret", secret="hunter2"), 10, 1)
    assert "hunter2" not in str(raised.value) and "dummy" not in str(raised.value)


def test_a_server_that_is_gone_is_reported():
    with seaweed() as own:
        client = Client(own.store("gone"))
        client.sleep = lambda _: None
        own.process.kill()
        own.process.wait()
        with pytest.raises(OSError, match="cannot write to s3://runs/gone: "):
            client.probe(race=False)


def test_an_upload_that_is_too_slow_for_its_timeout_gets_a_longer_one(monkeypatch):
    monkeypatch.setattr(stores, "_SILENCE_S", 0.2)
    monkeypatch.setattr(stores, "_FIRST_BYTE_S", 0.0)

    class Slow(BaseHTTPRequestHandler):
        def do_PUT(self):
            self.rfile.read(int(self.headers["Content-Length"]))
            time.sleep(1.0)
            with suppress(OSError):
                self.wfile.write(b'HTTP/1.0 200 OK\r\nETag: "1"\r\nContent-Length: 0\r\n\r\n')

    with ThreadingHTTPServer(("127.0.0.1", 0), Slow) as slow, ThreadPoolExecutor(1) as pool:
        pool.submit(slow.serve_forever)
        try:
            store = local_bucket(slow.server_port)
            with pytest.raises(OSError, match="error sending request"):
                store.create("a/b", bytes(1 << 20))
            client = Client(store)
            client.outage_s = WAIT_S
            assert client.create("a/b", bytes(1 << 20))
        finally:
            slow.shutdown()


def local_bucket(port):
    return Bucket(
        "s3://runs/local",
        endpoint=f"http://127.0.0.1:{port}",
        access_key_id="dummy",
        secret_access_key="dummy",
        client_options={"allow_http": True},
    )


def test_a_request_ends_if_the_server_sends_nothing(monkeypatch):
    monkeypatch.setattr(stores, "_SILENCE_S", 0.1)
    with socket.create_server(("127.0.0.1", 0)) as silent:
        store = local_bucket(silent.getsockname()[1])
        uploads = (partial(store.create, "a/b", bytes(it)) for it in (1, 70_000))
        for request in (partial(store.get, "a/b", 1), *uploads):
            with pytest.raises(OSError, match="error sending request"):
                request()
