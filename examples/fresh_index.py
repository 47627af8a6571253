"""Keep a Faiss index of a feature's embeddings fresh while a job trains. It needs the extra `search`.

trilith serve examples/synthetic.yaml --store runs/synthetic/store
python examples/fresh_index.py runs/synthetic/store item
"""

import argparse
import logging
import time

import faiss
import numpy as np

import trilith

logger = logging.getLogger("fresh_index")


def new_index(width: int) -> faiss.Index:
    return faiss.IndexIDMap2(faiss.IndexFlatIP(width))


class FreshIndex:
    """An index of one feature's rows by inner product.

    A factorization machine's row has its linear weight before the embedding, so put a 1 before the query's embedding.
    """

    def __init__(self, store: str, feature: str) -> None:
        self.index = new_index(1)  # the first batch gives the real width
        # The original string of each ID, if the feature has `keep_names: true`.
        self.names: dict[int, str] = {}
        self._reader = trilith.ChangeReader(store, features=[feature])
        self._version: str | None = None

    def refresh(self) -> trilith.Changes:
        """Apply the changes since the last call. If this call fails, the next one repairs the index."""
        changes = self._reader.read(since=self._version)
        if changes.is_full:  # the first call, or a rollback
            self._version = None
            self.index.reset()
            self.names.clear()

        for batch in changes:
            ids = batch["id"].to_numpy()
            self.index.remove_ids(ids)
            if batch["removed"].true_count:
                for removed in ids.tolist():
                    self.names.pop(removed, None)
                continue

            weights = batch["weights"].flatten().to_numpy().reshape(len(ids), -1)
            if not self.index.ntotal:
                self.index = new_index(weights.shape[1])
            self.index.add_with_ids(weights, ids)
            names = zip(ids.tolist(), batch["name"].to_pylist(), strict=True)
            self.names.update((new, name) for new, name in names if name is not None)

        self._version = changes.version
        return changes

    def search(self, query: np.ndarray, k: int) -> list[str | int]:
        """Return the k best matches of a vector, as original strings or else as IDs."""
        if not self.index.ntotal:
            return []
        _, [ids] = self.index.search(np.asarray([query], np.float32), k)
        return [self.names.get(match, match) for match in ids.tolist() if match >= 0]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("store", help="the job's checkpoint store")
    parser.add_argument("feature")
    options = parser.parse_args()
    logging.basicConfig(level=logging.INFO, format="%(message)s")

    fresh = FreshIndex(options.store, options.feature)
    while True:
        try:
            changes = fresh.refresh()
            logger.info(
                "model version %d: %d embeddings", changes.model_version, fresh.index.ntotal
            )
        except trilith.StoreError as error:  # for example, the job has no checkpoint yet
            logger.warning("%s", error)
        time.sleep(2)


if __name__ == "__main__":
    main()
