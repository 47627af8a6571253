"""Write the synthetic log of a video feed to examples/data/views.jsonl: python examples/views.py"""

import json
import random
from pathlib import Path

TOPICS, VIDEOS = 4, 40


def main() -> None:
    """Write 30,000 impressions. Each visitor prefers one topic, which only the watched videos reveal."""
    rng = random.Random(1)  # noqa: S311
    with (Path(__file__).parent / "data" / "views.jsonl").open("w") as file:
        for page in range(6_000):
            topic = rng.randrange(TOPICS)
            watched = [f"v{rng.randrange(topic, VIDEOS, TOPICS)}" for _ in range(rng.randrange(20))]
            shares = [round(rng.random(), 2) for _ in watched]
            context = {"time": 1_750_000_000 + 30 * page, "page": page}
            context |= {"device": rng.choice(["phone", "tv"]), "watched": watched, "shares": shares}
            for video in rng.sample(range(VIDEOS), 5):
                click = rng.random() < (0.6 if video % TOPICS == topic else 0.1)
                like = click and rng.random() < video / VIDEOS
                outcome = {"video": f"v{video}", "click": int(click), "like": int(like)}
                print(json.dumps(context | outcome), file=file)


if __name__ == "__main__":
    main()
