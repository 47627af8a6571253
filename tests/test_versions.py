"""Versions: each build replaces the last, whatever there is of git beside the sources."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
import zipfile
from pathlib import Path

import pytest
from packaging.version import Version
from typer.testing import CliRunner

from trilith.base import fingerprint
from trilith.cli.admin.app import app as ps_admin
from trilith.cli.app import app as trilith
from trilith.versioning import RELEASE, running_build, source_tree_build

pytestmark = pytest.mark.system

ROOT = Path(__file__).parents[1]
FIRST_S = 1_800_000_000


def git(folder: Path, *arguments: object, at_s: int = FIRST_S) -> str:
    environment = {
        "PATH": os.environ["PATH"],
        "GIT_COMMITTER_DATE": f"{at_s} +0900",
        "GIT_CONFIG_NOSYSTEM": "1",
    }
    command = ["git", "-c", "user.name=a", "-c", "user.email=a@example.org", *map(str, arguments)]
    return subprocess.check_output(command, cwd=folder, env=environment, text=True).strip()


def commit(folder: Path, at_s: int) -> Version:
    git(folder, "commit", "--quiet", "--allow-empty", "--message=more", at_s=at_s)
    return Version(source_tree_build(folder).version)


def stamped_version(tree: Path) -> str:
    """What a build of that tree is told, by the tree's own file."""
    program = "import runpy; print(runpy.run_path('trilith/versioning.py')['stamp']())"
    return subprocess.check_output(
        [sys.executable, "-S", "-c", program], cwd=tree, text=True
    ).strip()


def export_archive(clone: Path, tree: Path) -> Path:
    git(clone, "archive", f"--output={tree}.tar", "HEAD")
    tree.mkdir()
    subprocess.run(["tar", "-xf", f"{tree}.tar", "-C", tree], check=True)
    return tree


@pytest.fixture
def clone(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.delenv("TRILITH_COMMIT", raising=False)
    if "$Format" not in (ROOT / "trilith/versioning.py").read_text():
        pytest.skip("these sources are an archive themselves")
    folder = tmp_path / "clone"
    (folder / "trilith").mkdir(parents=True)
    for name in ("trilith/versioning.py", ".gitattributes", ".gitignore"):
        shutil.copy(ROOT / name, folder / name)
    git(folder, "init", "--quiet", "--initial-branch=main")
    git(folder, "add", ".")
    commit(folder, FIRST_S)
    return folder


def test_later_commit_has_a_higher_version_despite_equal_or_skewed_timestamps(clone) -> None:
    found = [commit(clone, FIRST_S + later_s) for later_s in (9, 9, 9, 9, 2, 86_400)]
    public = [Version(version.public) for version in found]
    assert public == sorted({*public})
    assert Version("0.1.0") < found[0] < found[-1] < Version(RELEASE)


def test_shallow_clone_archive_and_env_override_give_the_same_version(
    clone, tmp_path, monkeypatch
) -> None:
    version = str(commit(clone, FIRST_S + 60))
    assert version == f"{RELEASE}.dev20270115080100+g{git(clone, 'rev-parse', 'HEAD')[:8]}"
    git(tmp_path, "clone", "--quiet", "--depth=1", clone.as_uri(), "shallow")
    assert stamped_version(tmp_path / "shallow") == version
    assert stamped_version(export_archive(clone, tmp_path / "archive")) == version
    monkeypatch.setenv("TRILITH_COMMIT", git(clone, "log", "-1", "--format=%H %ct"))
    shutil.rmtree(clone / ".git")
    assert stamped_version(clone) == version
    monkeypatch.setenv("TRILITH_COMMIT", "main")
    with pytest.raises(ValueError, match="git log -1"):
        source_tree_build(clone)


def test_tree_without_git_uses_its_newest_source_and_ignores_an_outer_repo(clone) -> None:
    tree = clone / "vendored"
    shutil.copytree(clone / "trilith", tree / "trilith")
    found = []
    for at_s in (0, FIRST_S):
        os.utime(tree / "trilith/versioning.py", (at_s, at_s))
        found.append(Version(stamped_version(tree)))
    assert Version("0.1.0") < found[0] < found[1]
    assert found[1].local == "unknown"


def test_uncommitted_changes_get_a_version_between_two_commits(clone) -> None:
    found, file = [commit(clone, FIRST_S + 1)], clone / "trilith" / "new.py"
    file.touch()
    for at_s in (4_000_000_000, 4_000_000_001):
        os.utime(file, (at_s, at_s))
        found.append(Version(source_tree_build(clone).version))
    found.append(commit(clone, FIRST_S + 2))
    assert found == sorted({*found})


def test_tag_gives_the_release_version_and_later_commits_are_higher(clone, tmp_path) -> None:
    git(clone, "tag", f"v{RELEASE}")
    assert source_tree_build(clone) == (RELEASE, git(clone, "rev-parse", "HEAD")[:8])
    assert stamped_version(export_archive(clone, tmp_path / "archive")) == RELEASE
    assert commit(clone, FIRST_S + 1) > Version(RELEASE)
    git(clone, "tag", "v99.0.0")
    with pytest.raises(ValueError, match="RELEASE"):
        source_tree_build(clone)


def test_trilith_and_ps_admin_print_the_version_and_commit() -> None:
    version, commit = running_build()
    if (ROOT / ".git").exists():
        assert commit == git(ROOT, "-c", "safe.directory=*", "rev-parse", "HEAD")[:8]
    for name, app in (("trilith", trilith), ("ps-admin", ps_admin)):
        output = CliRunner().invoke(app, ["--version"]).output
        assert output == f"{name} {version} (commit {commit or 'unknown'})\n"


def test_two_builds_of_the_same_sources_may_run_one_job(monkeypatch) -> None:
    found = set()
    for version in ("0.2.0", "0.2.0.dev20270115080100+g0123abcd", "0.2.0.dev2027+unknown"):
        monkeypatch.setattr(fingerprint, "version", lambda _, version=version: version)
        found.add(fingerprint._base_version())
    assert found == {"0.2.0"}


@pytest.mark.more
def test_a_wheel_has_its_version_its_commit_and_the_protos(tmp_path, monkeypatch) -> None:
    from tests.e2e.ray_up.cluster import build_wheel

    monkeypatch.setenv("TRILITH_COMMIT", f"0123abcd4567 {FIRST_S} v{RELEASE}")
    wheel = build_wheel(tmp_path)
    assert wheel.name == f"trilith-{RELEASE}-py3-none-any.whl"
    with zipfile.ZipFile(wheel) as packed:
        packed.extractall(tmp_path / "site")
    monkeypatch.delenv("TRILITH_COMMIT")
    command = [sys.executable, "-m", "trilith", "--version"]
    output = subprocess.check_output(command, cwd=tmp_path / "site", text=True)
    assert output == f"trilith {RELEASE} (commit 0123abcd)\n"
    protos = [file.relative_to(ROOT) for file in (ROOT / "proto").rglob("*.proto")]
    assert protos
    for file in protos:
        text = (tmp_path / "site/trilith" / file).read_text()
        assert ("option go_package" in text, "option java_package" in text) == (True, True)
