"""Seeded tables in orders and shapes that are hard for online training."""

import numpy as np

SHAPES = (
    "sorted by label",
    "sorted by a feature",
    "bursts",
    "rare inputs",
    "constant and duplicate columns",
    "abrupt change",
)


def draw_labels(random, scores, loss):
    if loss == "squared":
        return 100 * scores + random.normal(0, 20, len(scores))
    if loss == "poisson":  # prices, whose dispersion is far from that of counts
        return np.ceil(np.exp(6 + scores + random.normal(0, 0.15, len(scores))))
    if loss == "weighted_logistic":
        return random.exponential(np.exp(2 + scores)) * (random.random(len(scores)) < 0.7)
    return (random.logistic(size=len(scores)) < 2 * scores - 1) * 1


def awkward_stream(shape, loss, seed, rows):
    """Return the columns of a table with the label `y`, in the order of training."""
    random = np.random.default_rng(seed)
    shop, size = random.integers(0, 12, rows), random.lognormal(4, 0.5, rows)
    table = {"shop": shop, "size": size, "part": size / 4 * random.lognormal(0, 0.1, rows)}
    scores = 1.5 * (np.log(size) - 4) + random.normal(0, 0.5, 12)[shop]
    if shape == "rare inputs":
        for at in range(4):
            is_given = (random.random(rows) < 0.002) & (np.arange(rows) > at * rows / 5)
            table[f"rare{at}"] = np.where(is_given, random.lognormal(8, 2, rows), np.nan)
            scores += 3 * is_given
    elif shape == "constant and duplicate columns":
        table |= {"one": np.ones(rows), "copy": size, "double": 2 * size, "site": shop * 0}
    elif shape == "abrupt change":
        after = np.arange(rows) > random.integers(rows // 4, 3 * rows // 4)
        scores = np.where(after, random.choice([-4, 4]) - scores, scores)
    table["y"], order = draw_labels(random, scores, loss), np.arange(rows)
    if shape == "sorted by label":  # in two runs, like two exports in one file
        order = np.lexsort((random.choice([-1, 1]) * table["y"], order // (rows // 2)))
    elif shape == "sorted by a feature":
        order = np.argsort(table[random.choice(["shop", "size"])], kind="stable")
    elif shape == "bursts":
        order = np.lexsort((table["y"], np.cumsum(random.random(rows) < 1 / 700)))
    return {name: column[order] for name, column in table.items()}
