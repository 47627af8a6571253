"""The parameter server works in a copy of Trilith that lacks trilith.recommend."""

import json
import os
import re
import subprocess
import sys
from importlib.util import find_spec
from pathlib import Path

import pytest
import yaml

import trilith
from tests.conditions import until
from tests.ports import free_port
from trilith.base.hooks import Hook

ROOT = Path(__file__).parents[2]
BIN = Path(sys.executable).parent
# An editable installation would find the checkout's package, so a module takes its place. It records each attempt, in
# case a caller swallows the error.
PLACEHOLDER = """
import pathlib, traceback
pathlib.Path(__file__).with_suffix(".imported").write_text("".join(traceback.format_stack()))
raise ModuleNotFoundError("No module named 'trilith.recommend'")
"""
FAN = "u0"
REQUEST = {"device": "tv", "watched": ["v1", "v2"]}


@pytest.fixture
def core(tmp_path, monkeypatch):
    """Make child processes use the copy. Its entries are links, so that it shares the compiled kernels."""
    package = tmp_path / "copy" / "trilith"
    package.mkdir(parents=True)
    for entry in (ROOT / "trilith").iterdir():
        if entry.name not in ("recommend", "__pycache__"):
            (package / entry.name).symlink_to(entry)
    (package / "recommend.py").write_text(PLACEHOLDER)
    monkeypatch.setenv("PYTHONPATH", str(package.parent), prepend=os.pathsep)
    monkeypatch.chdir(tmp_path)
    return package


def readme_file(name):
    return re.search(
        rf"^# {name}\n(.*?)^```", (ROOT / "README.md").read_text(), re.MULTILINE | re.DOTALL
    )[1]


def write_job(**keys):
    """Write the README's ranker with a further feature for users, and a log in which one user clicks often."""
    with Path("views.jsonl").open("w") as log:
        for n in range(4_000):
            user = f"u{n // 4 % 5}"
            view = {"time": 1_750_000_000 + n // 4, "page": n // 4, "user": user, **REQUEST}
            click = n % (2 if user == FAN else 7) == 0
            print(json.dumps(view | {"video": f"v{n % 9}", "click": int(click)}), file=log)

    Path("video_ranker.py").write_text(readme_file("video_ranker.py"))
    job = yaml.safe_load(readme_file("videos.yaml"))
    job["source"]["path"] = "views.jsonl"
    job["features"].append({"name": "user", "kind": "categorical"})
    job["tables"] = {
        "default": {"initializer": {"kind": "zeros"}}
    }  # so that all unknown users are alike
    Path("job.yaml").write_text(yaml.safe_dump(job | {"status_page": "off"} | keys))


def run(command, *arguments):
    return subprocess.run([BIN / command, *arguments], capture_output=True, text=True, check=False)


def succeed(command, *arguments):
    done = run(command, *arguments)
    assert done.returncode == 0, done.stdout + done.stderr


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["fm", "torch"])
def test_a_job_trains_serves_deletes_a_user_and_fails_over(core, kind):
    if kind == "torch" and not find_spec("torch"):
        pytest.skip("needs the torch extra")
    address = f"127.0.0.1:{free_port()}"
    write_job(serve={"listen": address}, **({"model": {"kind": "fm"}} if kind == "fm" else {}))
    admin = ("-t", "runs/videos")
    succeed("trilith", "train", "job.yaml")

    with subprocess.Popen([BIN / "trilith", "serve", "job.yaml"]) as server:
        try:
            until(lambda: run("ps-admin", "status", "--check", *admin).returncode == 0)
            with trilith.PredictClient(address, timeout_s=60) as client:

                def predict(user):
                    response = client.predict(REQUEST | {"user": user}, [{"video": "v3"}])
                    return response.probabilities[0]

                other = predict("u1")
                assert predict(FAN) != predict("a stranger")

                succeed("ps-admin", "forget", "user", FAN, "--yes", *admin)
                succeed("ps-admin", "failover", "0", *admin)
                assert predict(FAN) == predict("a stranger")
                assert predict("u1") == other
        finally:
            server.terminate()

    attempt = core / "recommend.imported"
    assert not attempt.exists(), attempt.read_text()


@pytest.mark.slow
def test_a_job_that_recommends_fails_in_the_copy(core):
    write_job(model={"kind": "fm"}, serve={"recommend": {"item": "video"}})
    assert run("trilith", "job", "validate", "job.yaml").returncode != 0
    assert (core / "recommend.imported").exists()


@pytest.mark.parametrize("hook", Hook, ids=lambda hook: hook.name)
def test_each_hook_names_a_class_of_the_package(hook):
    assert hook.load().__module__.startswith("trilith.recommend.")
