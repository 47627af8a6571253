"""Write the synthetic log of a small shop to examples/data/purchases.csv: python examples/purchases.py"""

import csv
import random
from datetime import UTC, datetime, timedelta
from pathlib import Path

# Customers tend to buy the products of a category in this order.
CATALOG = {
    "camping": "tent stove lantern hammock compass flask backpack mattress tarp axe",
    "coffee": "grinder beans kettle filter mug scale frother tamper syrup thermos",
    "cycling": "bike helmet lock pump bell gloves saddle pedals mirror pannier",
    "garden": "spade seeds hose rake shears planter compost trellis sprinkler barrow",
    "office": "desk chair lamp monitor keyboard mouse stapler binder shredder easel",
    "painting": "canvas brush palette acrylics varnish apron pastels charcoal frame primer",
}


def main() -> None:
    """Write about 22,000 purchases by 4,000 customers, over eight weeks."""
    rng, start = random.Random(1), datetime(2025, 3, 1, tzinfo=UTC)  # noqa: S311
    products = {category: names.split() for category, names in CATALOG.items()}
    prices = {name: rng.randrange(5, 120) - 0.01 for own in products.values() for name in own}
    rows = []
    for customer in range(4_000):
        time = start + timedelta(seconds=rng.randrange(50 * 86_400))
        for category in rng.sample(list(products), 2):
            place = int(rng.expovariate(0.4))
            for _ in range(rng.randint(1, 5)):
                if place < len(products[category]):
                    product = products[category][place]
                    rows.append(
                        (f"{time:%FT%TZ}", f"c{customer}", product, category, prices[product])
                    )
                time += timedelta(seconds=rng.randrange(86_400))
                place += rng.choice((1, 1, 1, 2, 3))
    with (Path(__file__).parent / "data" / "purchases.csv").open("w", newline="") as file:
        csv.writer(file, lineterminator="\n").writerows(
            [("time", "customer", "product", "category", "price"), *sorted(rows)]
        )


if __name__ == "__main__":
    main()
