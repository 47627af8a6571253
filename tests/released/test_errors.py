"""The errors of release 0431b5b keep their base classes, exit codes and gRPC statuses, which errors.csv records."""

import csv
from pathlib import Path

import pytest
import typer

from tests.base.test_errors import every_class
from trilith import TrilithError
from trilith.cli.admin.exit_codes import exit_code_for as admin_exit_code
from trilith.cli.exit_codes import exit_on_error
from trilith.ps.exchange.errors import deserialize_error, serialize_error
from trilith.ps.net import grpc_errors

TABLE = Path(__file__).with_name("errors.csv").read_text().splitlines()
RELEASED = {row["error"]: row for row in csv.DictReader(TABLE)}


def released_bases(name):
    """Return the names of the classes that caught an error in the release."""
    return {name} if name == "TrilithError" else {name, *released_bases(RELEASED[name]["base"])}


@pytest.fixture(scope="module")
def classes():
    return {kind.__name__: kind for kind in (TrilithError, *every_class())}


def test_exception_hierarchy_matches_the_released_one(classes):
    for name in RELEASED:
        catching = {base.__name__ for base in classes[name].__mro__}
        assert catching & {*RELEASED, "TrilithError"} == released_bases(name)


def test_errors_keep_their_exit_codes(classes):
    for name, row in RELEASED.items():
        with pytest.raises(typer.Exit) as caught, exit_on_error("job"):
            raise classes[name].__new__(classes[name], "message")
        assert caught.value.exit_code == int(row["exit_code"]), name


def test_server_errors_keep_their_statuses_and_names(classes):
    for name, row in RELEASED.items():
        if "PsError" in released_bases(name):
            error = classes[name].__new__(classes[name], "message")
            assert admin_exit_code(error) == int(row["admin_exit_code"]), name
            assert grpc_errors.grpc_status_code(error).name == row["grpc_status"], name
            assert serialize_error(error)[0] == row["sent_as"]
            without_details = deserialize_error(row["sent_as"], "message", None)
            assert type(without_details).__name__ in released_bases(name)
