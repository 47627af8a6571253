"""The image of the Containerfile, built from this checkout without a daemon or a registry, and unpacked."""

from __future__ import annotations

import hashlib
import json
import os
import shutil
import subprocess
import zipfile
from dataclasses import dataclass
from pathlib import Path

from tests.deploy.recipes import DEPLOY, ROOT

# Base and image stay there from one run to the next.
KEPT = Path(os.environ.get("TRILITH_IMAGES", ROOT / "runs" / "images"))
_BASE = "localhost/trilith-base"
_BUILDAH = ("buildah", "--storage-driver=vfs", f"--root={KEPT}/layers", f"--runroot={KEPT}/run")


@dataclass(frozen=True)
class Image:
    """root: its files. config: User, Env, Entrypoint, Cmd, as OCI has them."""

    root: Path
    config: dict


def output(*command: object, **options) -> str:
    """What a command prints; it must succeed."""
    words = [str(word) for word in command]
    done = subprocess.run(words, capture_output=True, text=True, check=False, **options)
    assert done.returncode == 0, f"{' '.join(words)}\n{done.stdout[-3000:]}\n{done.stderr[-3000:]}"
    return done.stdout.strip()


def last_built() -> Image:
    """Raises FileNotFoundError."""
    return Image(KEPT / "root", json.loads((KEPT / "config.json").read_text()))


def build_image() -> Image:
    """Built anew where wheel, job or Containerfile have changed."""
    wheel, stamp = _wheel(), KEPT / "digest"
    with zipfile.ZipFile(wheel) as files:
        parts = [f"{file.filename} {file.CRC}".encode() for file in files.infolist()]
    parts += [path.read_bytes() for path in (DEPLOY / "Containerfile", *DEPLOY.glob("job/*.*"))]
    digest = hashlib.sha256(b"".join(sorted(parts))).hexdigest()
    if not stamp.exists() or stamp.read_text() != digest:
        stamp.unlink(missing_ok=True)
        _make_base()
        _build(wheel)
        stamp.write_text(digest)
    return last_built()


def _wheel() -> Path:
    output("make", "wheel", cwd=ROOT)
    return next((ROOT / "dist").glob("*.whl"))


def _make_base() -> None:
    """Debian's first release with Python 3.14, in place of the image that a registry has."""
    KEPT.mkdir(parents=True, exist_ok=True)
    if _BASE in output(*_BUILDAH, "images"):
        return
    container = output(*_BUILDAH, "from", "scratch")
    root = Path(output(*_BUILDAH, "mount", container))
    packages = "--include=python3-venv,ca-certificates"
    output("unshare", "--mount", "debootstrap", "--variant=minbase", packages, "forky", root)
    for unused in ("var/cache/apt", "var/lib/apt/lists", "usr/share/doc", "usr/share/locale"):
        shutil.rmtree(root / unused)
    output(*_BUILDAH, "commit", "--rm", container, _BASE)


def _build(wheel: Path) -> None:
    # pip in there is to reach the index as it does here.
    settings, mounts = ["[global]"], [f"--volume={KEPT}/pip.conf:/etc/pip.conf:ro"]
    if index := os.environ.get("PIP_INDEX_URL"):
        settings.append(f"index-url = {index}")
    if authorities := os.environ.get("PIP_CERT"):
        settings.append("cert = /etc/pip.crt")
        mounts.append(f"--volume={authorities}:/etc/pip.crt:ro")
    (KEPT / "pip.conf").write_text("\n".join(settings))
    output(
        *(*_BUILDAH, "build", "--isolation=chroot", "--pull-never", *mounts),
        *(f"--build-arg=BASE={_BASE}", f"--build-context=wheel={wheel.parent}"),
        *("--file", DEPLOY / "Containerfile", "--tag=trilith-shop", DEPLOY),
    )
    reported = json.loads(output(*_BUILDAH, "inspect", "--type=image", "trilith-shop"))
    (KEPT / "config.json").write_text(json.dumps(reported["OCIv1"]["config"]))
    container = output(*_BUILDAH, "from", "--pull-never", "trilith-shop")
    shutil.rmtree(KEPT / "root", ignore_errors=True)
    output("cp", "--archive", "--link", output(*_BUILDAH, "mount", container), KEPT / "root")
    output(*_BUILDAH, "rm", container)
    output(*_BUILDAH, "rmi", "trilith-shop")
