"""A schema ID is unique only within a context of the registry, and so is the subject of a reference."""

from __future__ import annotations

import json
from collections import defaultdict
from typing import TYPE_CHECKING, Any

import pytest

from tests.ingest.kafka.broker import produce
from tests.ingest.kafka.mock_cluster import mock_cluster
from tests.ingest.kafka.registry import LONG_AGO_MS, FakeRegistry, avro_record, fake_registry
from tests.ingest.kafka.schema_topics import NUMBERS, reasons, rows, zigzag
from trilith.ingest.kafka.connection import KafkaTopic
from trilith.ingest.kafka.registry import Registry
from trilith.ingest.kafka.source import KafkaSettings, KafkaTopicSource

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping

    from tests.ingest.kafka.mock_cluster import MockCluster

pytestmark = pytest.mark.system

RIGHT, SWAPPED = {"user": "long", "item": "long"}, {"item": "long", "user": "long"}
RECORD = zigzag(7) + zigzag(4711)


class Contexts(FakeRegistry):
    """Searches its contexts for a subject, the default one first.

    rejection: the response if the subject lacks the ID; None: the default context is used.
    """

    def __init__(self) -> None:
        super().__init__()
        self.contexts: dict[str, FakeRegistry] = defaultdict(FakeRegistry, {"": FakeRegistry()})
        self.rejection: tuple[int, Any] | None = None

    def add(self, context: str, subject: str, schema: Any, **references: str) -> int:
        named = [
            {"name": name, "subject": subject, "version": 1} for name, subject in references.items()
        ]
        given = {"schema": json.dumps(schema), "references": named}
        return self.contexts[context].register(context + subject, given)["id"]

    def get(self, path: list[str], query: Mapping[str, list[str]]) -> tuple[int, Any]:
        for context, own in self.contexts.items():
            if path[0] == "subjects":
                name = path[1] if path[1].startswith(":") else context + path[1]
                if name in own.subjects:
                    return own.get(["subjects", name, *path[2:]], query)
            for subject in query.get("subject", ()):
                if int(path[2]) in own.subjects.get(context + subject, ()):
                    return own.get(path, query)
        return ("subject" in query and self.rejection) or self.contexts[""].get(path, query)


@pytest.fixture(scope="module")
def cluster() -> Iterator[MockCluster]:
    with mock_cluster() as made:
        yield made


@pytest.fixture
def registry() -> Iterator[Contexts]:
    with fake_registry(kind=Contexts) as made:
        yield made


@pytest.fixture
def topic(cluster: MockCluster) -> KafkaTopic:
    name = f"topic-{next(NUMBERS)}"
    cluster.make_topic(name)
    return KafkaTopic(cluster.servers, name)


def decoded(topic: KafkaTopic, registry: Contexts, schema_id: int, *columns: str) -> list[Any]:
    message = b"\0" + schema_id.to_bytes(4, "big") + RECORD
    produce(topic.servers, topic.topic, [message], timestamp=LONG_AGO_MS)
    view = KafkaSettings("avro", columns, follow=False, registry=Registry(registry.url))
    chunks = list(KafkaTopicSource(topic, view).read(f"{topic.topic}/0", 0))
    assert reasons(chunks) == {}
    [row] = rows(chunks)
    return [row[column] for column in columns]


@pytest.mark.parametrize("has_namesake", [True, False])
def test_schema_id_is_looked_up_in_the_registry_context_of_the_topic(
    topic: KafkaTopic, registry: Contexts, has_namesake: bool
) -> None:
    schema_id = registry.add(":.eu:", f"{topic.topic}-value", avro_record("Click", **RIGHT))
    if has_namesake:
        assert registry.add("", "orders-value", avro_record("Click", **SWAPPED)) == schema_id
    assert decoded(topic, registry, schema_id, "user", "item") == [7, 4711]


@pytest.mark.parametrize(("prefix", "context"), [("", ":.eu:"), (":.shared:", ":.shared:")])
def test_schema_reference_is_looked_up_in_the_registry_context_of_its_parent(
    topic: KafkaTopic, registry: Contexts, prefix: str, context: str
) -> None:
    for qualifier in ("", ":.eu:", ":.shared:"):
        registry.add(
            qualifier, "ids", avro_record("Ids", **(RIGHT if qualifier == context else SWAPPED))
        )
        registry.add(qualifier, "pair", avro_record("Pair", ids="Ids"), Ids="ids")
    schema = avro_record("Click", pair="Pair")
    schema_id = registry.add(":.eu:", f"{topic.topic}-value", schema, Pair=f"{prefix}pair")
    assert decoded(topic, registry, schema_id, "pair.ids.user", "pair.ids.item") == [7, 4711]


@pytest.mark.parametrize("code", [40403, 40401, 40301])
def test_schema_with_a_record_name_subject_is_found_by_id(
    topic: KafkaTopic, registry: Contexts, code: int
) -> None:
    registry.rejection = code // 100, {"error_code": code, "message": "no"}
    schema_id = registry.add("", "shop.Click", avro_record("Click", **RIGHT))
    assert decoded(topic, registry, schema_id, "user", "item") == [7, 4711]
