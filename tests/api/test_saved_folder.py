"""Model.save() loses no file, key or training, and load() can reject code."""

import copy
import sys

import pyarrow as pa
import pyarrow.parquet as pq
import pytest
import yaml

import trilith
from tests.api.clicks import clicks, model_of
from trilith.engine import storing
from trilith.job import load_job

pytestmark = [pytest.mark.system, pytest.mark.filterwarnings("error::trilith.DataWarning")]


@pytest.fixture
def model():
    return model_of().fit(clicks(200))


@pytest.fixture
def with_code(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "saved_doubling.py").write_text("def double(price):\n    return 2 * price\n")
    computed = {"twice": {"function": "saved_doubling:double", "of": {"price": "number"}}}
    yield model_of(features={"item": "categorical", "twice": "numeric"}, computed=computed).fit(
        clicks(200)
    )
    sys.modules.pop("saved_doubling", None)


def contents(folder):
    return {path: path.read_bytes() for path in folder.rglob("*") if path.is_file()}


def checkpoints(folder):
    return {path.name for path in folder.rglob("*.commit")}


def train_as_a_job(folder):
    pq.write_table(clicks(300, seed=1), folder / "data/more.parquet")
    trilith.Job(folder / "job.yaml").train()


@pytest.mark.parametrize(
    "name", ["ids/item.parquet", "data/empty.parquet", "saved_doubling.py", "saved.json", "store/a"]
)
def test_save_does_not_overwrite_an_unrelated_file_of_the_same_name(name, with_code, tmp_path):
    file = tmp_path / "out" / name
    file.parent.mkdir(parents=True)
    file.write_text("mine")
    with pytest.raises(trilith.SpecError, match="did not write"):
        with_code.save(tmp_path / "out", overwrite=True)
    assert contents(tmp_path / "out") == {file: b"mine"}


@pytest.mark.parametrize("name", ["data/test.parquet", "data/raw/log.csv", "data"])
def test_saved_job_does_not_touch_project_data(name, model, tmp_path):
    (file := tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
    pq.write_table(clicks(300, seed=2), file)
    examples = model.metrics["examples"]
    with pytest.warns(trilith.DataWarning, match="new-data"):
        model.save(tmp_path)
    pq.write_table(clicks(100, seed=1), tmp_path / "new-data/more.parquet")
    (tmp_path / "new-data/empty.parquet").unlink()
    model.save(tmp_path)
    assert trilith.Job(tmp_path / "job.yaml").train().examples == examples + 100
    assert [*tmp_path.rglob("empty.parquet")] == [tmp_path / "new-data/empty.parquet"]


def test_resaved_model_avoids_an_existing_data_folder_as_its_source(model, tmp_path):
    model.save(tmp_path / "first")
    (tmp_path / "second/data/raw").mkdir(parents=True)
    with pytest.warns(trilith.DataWarning, match="new-data"):
        trilith.load(tmp_path / "first").save(tmp_path / "second")
    trilith.load(tmp_path / "second").save(tmp_path / "third")
    for name, path in ("second", "new-data"), ("third", "data"):
        assert f"path: {path}}}" in (tmp_path / name / "job.yaml").read_text()


def test_only_id_files_written_by_save_are_read_or_deleted(model, tmp_path):
    model.save(tmp_path)
    pq.write_table(pa.table({"id": ["a"]}), tmp_path / "ids/user.parquet")
    assert trilith.load(tmp_path).embeddings("user").equals(model.embeddings("user"))
    model_of(features=["user"]).fit(clicks(200)).save(tmp_path)
    assert [path.name for path in (tmp_path / "ids").iterdir()] == ["user.parquet"]


def test_id_files_are_not_deleted_if_saved_json_is_missing(model, tmp_path):
    model.save(tmp_path)
    (tmp_path / "saved.json").unlink()
    pq.write_table(pa.table({"id": ["mine"]}), tmp_path / "ids/user.parquet")
    for _ in range(2):
        model.save(tmp_path)
    assert pq.read_table(tmp_path / "ids/user.parquet")["id"].to_pylist() == ["mine"]


@pytest.mark.parametrize("which", ["same", "copy", "unrelated"])
def test_save_keeps_newer_training_by_a_job_as_a_snapshot(which, model, tmp_path):
    model.save(tmp_path)
    train_as_a_job(tmp_path)
    newer = trilith.load(tmp_path).digest()
    older = model if which == "same" else copy.deepcopy(model)
    older = model_of("logistic").fit(clicks(900, seed=2)) if which == "unrelated" else older
    with pytest.warns(trilith.DataWarning, match="newer training") as caught:
        older.save(tmp_path)
    older.save(tmp_path)
    _, file, _, snapshot, _ = str(caught[0].message).split("'")
    assert trilith.load(file, checkpoint=snapshot).digest() == newer
    assert trilith.load(tmp_path).digest() == older.digest()


def test_only_overwrite_deletes_the_checkpoints_of_a_job(model, tmp_path):
    model.save(tmp_path)
    first = checkpoints(tmp_path)
    train_as_a_job(tmp_path)
    of_job = checkpoints(tmp_path) - first
    trilith.load(tmp_path).partial_fit(clicks(100, seed=9)).save(tmp_path)
    assert of_job < checkpoints(tmp_path)
    model.save(tmp_path, overwrite=True)
    assert len(checkpoints(tmp_path)) == 1


def test_user_added_keys_are_kept_without_expanding_variables(model, tmp_path, monkeypatch):
    monkeypatch.setenv("SHOP_THREADS", "3")
    model.save(tmp_path / "a")
    file = tmp_path / "a/job.yaml"
    text = file.read_text().replace("path: data", "path: data, follow: true")
    text += "serve:  # ours\n  threads: ${SHOP_THREADS}\n  tokens: [{file: shop.token}]\n"
    file.write_text(text)
    loaded = trilith.load(file).partial_fit(clicks(100, seed=9))
    loaded.save(tmp_path / "a")
    assert file.read_text() == text

    copy.deepcopy(loaded).save(tmp_path / "b")
    with pytest.warns(trilith.DataWarning, match="previous version"):
        model_of("logistic").fit(clicks(50)).save(tmp_path / "a")
    assert [path.read_text() for path in file.parent.glob("job-*.yaml")] == [text]
    for name, kind in (("a", "logistic"), ("b", "fm")):
        job = load_job(tmp_path / name / "job.yaml", {"SHOP_THREADS": "5"})
        found = job.settings
        assert (found.model.kind, found.serve.threads, found.source.follow) == (kind, 5, True)
        assert job.document.resolve_path(found.serve.tokens[0].file) == tmp_path / "a/shop.token"


def test_settings_of_a_replaced_model_are_discarded(model, tmp_path):
    keys = {
        "statistics": "auto",
        "shards": 2,
        "serve": {"threads": 2, "recommend": {"item": "item"}},
    }
    model_of(**keys).fit(clicks(200)).save(tmp_path)
    model.save(tmp_path)
    assert yaml.safe_load((tmp_path / "job.yaml").read_text())["serve"] == {"threads": 2}
    assert trilith.load(tmp_path).digest() == model.digest()


@pytest.mark.parametrize(("module", "name"), [(pq, "write_table"), (storing, "write_block")])
def test_failed_save_keeps_the_previous_save(module, name, model, tmp_path, monkeypatch):
    def fail(*_):
        raise OSError("no space left")

    model.save(tmp_path)
    other = model_of("logistic").fit(clicks(20))
    with monkeypatch.context() as patch:
        patch.setattr(module, name, fail)
        with pytest.raises(OSError, match="no space"):
            other.save(tmp_path)
    assert trilith.load(tmp_path).embeddings("item").equals(model.embeddings("item"))
    other.save(tmp_path)
    assert trilith.load(tmp_path).digest() == other.digest()


def test_load_can_reject_code_before_importing_it(model, with_code, tmp_path):
    with_code.save("code")
    model.save("plain")
    del sys.modules["saved_doubling"]
    assert trilith.load("plain", allow_code=False).digest() == model.digest()
    with (tmp_path / "plain/job.yaml").open("a") as file:
        file.write("base: {job: ../code/job.yaml}\n")
    for path in ("code", "code/store", "plain"):
        with pytest.raises(trilith.SpecError, match="would run saved_doubling:double"):
            trilith.load(path, allow_code=False)
    assert "saved_doubling" not in sys.modules
    assert trilith.load("code").digest() == with_code.digest()
