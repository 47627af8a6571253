"""The unit tier rejects real time, sockets and processes, and tests have a home directory of their own."""

from __future__ import annotations

import contextlib
import multiprocessing
import os
import pwd
import socket
import subprocess
import sys
import threading
import time
from pathlib import Path

import grpc
import pytest

from tests.unit_tier import START_US, guarded
from trilith.base.clock import SystemClock


def listen():
    with socket.socket() as server:
        server.bind(("127.0.0.1", 0))


def swallow_the_failure():
    with contextlib.suppress(BaseException):
        time.sleep(0.01)


OFFENSES = {
    "socket": (listen, "opens a socket"),
    "gRPC": (lambda: grpc.insecure_channel("127.0.0.1:0"), "opens a socket"),
    "subprocess": (lambda: subprocess.call([sys.executable, "-c", ""]), "starts a process"),
    "multiprocessing": (lambda: multiprocessing.Process().start(), "starts a process"),
    "thread": (lambda: threading.Thread().start(), "starts a thread"),
    "sleep": (lambda: time.sleep(0.01), "sleeps"),
    "timed wait": (lambda: threading.Event().wait(0.01), "waits in real time"),
    "swallowed": (swallow_the_failure, "sleeps"),
}


@pytest.mark.parametrize("name", OFFENSES)
def test_unit_tier_violation_fails_the_test(name):
    offend, message = OFFENSES[name]
    with pytest.raises(pytest.fail.Exception, match=message), guarded():
        offend()


def test_a_unit_test_reads_a_fixed_clock():
    assert 0 <= SystemClock().now_us() - START_US < 10


@pytest.mark.system
def test_a_system_test_reads_the_real_clock():
    before_us = time.time_ns() // 1_000
    assert before_us <= SystemClock().now_us() <= time.time_ns() // 1_000


def test_home_directory_is_isolated_from_the_user():
    assert Path.home() != Path(pwd.getpwuid(os.getuid()).pw_dir)
    assert Path.home().name.startswith("trilith-home-")
