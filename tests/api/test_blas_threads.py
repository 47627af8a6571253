"""The Python API limits BLAS to one thread where that is faster, and restores the program's setting."""

import pytest
from threadpoolctl import threadpool_info, threadpool_limits

import trilith
from trilith.api.blas_threads import one_blas_thread
from trilith.worker.learner_factory import LearnerFactory

EVENTS = [{"user": n % 7, "item": n % 11, "click": n % 2} for n in range(200)]
MODELS = {
    "recommender": {"model": {"kind": "recommender", "user": "user", "item": "item"}},
    "fm": {"model": {"kind": "fm"}, "label": {"column": "click"}},
}


def blas_thread_count():
    """Return the thread count of numpy's BLAS. Other packages, such as Faiss, bring their own."""
    [own] = (pool for pool in threadpool_info() if "/numpy" in pool["filepath"])
    return own["num_threads"]


@pytest.fixture(autouse=True)
def two_threads():
    with threadpool_limits(limits=2, user_api="blas"):
        yield


def job_of(kind):
    keys = {
        "job": "threads",
        "features": [{"name": name, "kind": "categorical"} for name in ("user", "item")],
        "serve": {"listen": "127.0.0.1:0"},
        "admin": "off",
        "status_page": "off",
    }
    return trilith.Job(keys | MODELS[kind])


def test_thread_limit_holds_until_the_last_overlapping_context_exits():
    first, second = one_blas_thread(), one_blas_thread()
    first.__enter__()
    second.__enter__()
    first.__exit__(None, None, None)
    during = blas_thread_count()
    second.__exit__(None, None, None)
    assert (during, blas_thread_count()) == (1, 2)


@pytest.mark.slow
@pytest.mark.parametrize(("kind", "expected"), [("recommender", 1), ("fm", 2)])
def test_only_a_recommender_serves_with_one_blas_thread(kind, expected):
    with job_of(kind).serve(EVENTS) as loop:
        loop.wait_for(len(EVENTS))
        assert blas_thread_count() == expected
    assert blas_thread_count() == 2


@pytest.mark.system
@pytest.mark.parametrize(("kind", "expected"), [("recommender", 1), ("fm", 2)])
def test_only_a_recommender_trains_with_one_blas_thread(kind, expected, monkeypatch):
    seen, learner = set(), LearnerFactory.make_learner

    def observed(*arguments, **options):
        seen.add(blas_thread_count())
        return learner(*arguments, **options)

    monkeypatch.setattr(LearnerFactory, "make_learner", observed)
    job_of(kind).train(EVENTS)
    assert (seen, blas_thread_count()) == ({expected}, 2)
