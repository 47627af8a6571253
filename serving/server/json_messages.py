"""Requests and answers of the Predict service in plain JSON. Their docstrings and descriptions are the OpenAPI document's."""

from typing import Annotated, Any

from msgspec import Meta, Struct

from trilith.base.rpc.http_calls import Double, Int64

_SCALAR = ["string", "number", "boolean", "null"]
# Checked as each is used, where the feature's name is known.
Value = Annotated[
    Any,
    Meta(
        description="Text, a number or a boolean, or a list of such; null leaves the feature out.",
        extra_json_schema={"type": [*_SCALAR, "array"], "items": {"type": _SCALAR}},
    ),
]
# PHP writes an empty object as [].
Nothing = Annotated[list[None], Meta(max_length=0)]
Features = dict[str, Value] | Nothing
Count = Annotated[Int64, Meta(ge=0, lt=1 << 32)]
Microseconds = Annotated[
    Int64,
    Meta(
        ge=-(1 << 63),
        le=(1 << 63) - 1,
        description="Microseconds since the Unix epoch. 0 or null: now.",
    ),
]
Score = Double | None


class Thompson(Struct, forbid_unknown_fields=True):
    """Each place gets the best score, drawn from what is known. `scale` multiplies the standard deviations."""

    scale: Double = 1.0


class Ucb(Struct, forbid_unknown_fields=True):
    """Each place gets the best score, which is so many standard deviations above the prediction."""

    deviations: Double = 1.0


class EpsilonGreedy(Struct, forbid_unknown_fields=True):
    """Each place gets the best prediction, or with this probability any candidate."""

    epsilon: Double


class Explore(Struct, forbid_unknown_fields=True):
    """The server chooses `places` candidates to be shown, by one of the three policies."""

    thompson: Thompson | None = None
    ucb: Ucb | None = None
    epsilon_greedy: EpsilonGreedy | None = None
    places: Count = 1


class _Request(Struct, forbid_unknown_fields=True, kw_only=True):
    context: Annotated[Features, Meta(description="Features that all candidates share.")] = {}
    model: Annotated[str, Meta(description="A name, or live or candidate. Empty: any.")] = ""
    request_id: Annotated[
        str | Int64,
        Meta(description="Comes back in the answer; feedback names it. Empty: the server's."),
    ] = ""
    event_ts_us: Microseconds | None = None
    ignore_unknown_features: bool = False


class PredictRequest(_Request, kw_only=True):
    """Candidates to score, each with its features by the names of the job's columns."""

    candidates: list[Features]
    explore: Explore | None = None


class Filter(Struct, forbid_unknown_fields=True):
    """What an attribute of an item must be."""

    any_of: Value = None
    none_of: Value = None
    at_least: Double | Int64 | None = None
    at_most: Double | Int64 | None = None


class RecommendRequest(_Request, kw_only=True):
    """The `k` best of all items. `where` has a value, a list of values or a filter for each attribute."""

    k: Count = 10
    where: dict[str, str | Int64 | Double | bool | list[Value] | Filter] | Nothing = {}
    exclude: Annotated[list[Value], Meta(description="Ids of items to leave out.")] = []
    include_had: Annotated[bool, Meta(description="Also items in a history of the context.")] = (
        False
    )


class ShardVersion(Struct):
    """The last epoch that was applied of a shard."""

    shard: Int64
    generation: Int64
    epoch: Int64
    event_ts_us: Int64


class ModelVersion(Struct):
    """The version of a server's weights. `model` changes when the job's features or model do."""

    model: str
    shards: list[ShardVersion]


class Choice(Struct):
    """What one place shows: a candidate by its place in the request, and how probable this choice was."""

    candidate: Int64
    score: Score
    propensity: Score


class PredictResponse(Struct, kw_only=True, omit_defaults=True):
    """What is predicted of each candidate, in the order of the request."""

    probabilities: Annotated[
        list[Score], Meta(description="Or expected numbers, by `loss`. Of the first label.")
    ]
    request_id: str
    model: str
    loss: str
    staleness_s: Annotated[Double, Meta(description="The age of the weights.")]
    newest_event_ts_us: Annotated[Int64, Meta(description="Of the newest event that was learned.")]
    version: ModelVersion
    unknown_fids: Annotated[dict[str, Int64], Meta(description="By table, ids without a row.")]
    heads: Annotated[dict[str, list[Score]], Meta(description="Each of several labels.")] = {}
    choices: Annotated[list[Choice], Meta(description="With explore: what to show.")] = []
    deviations: Annotated[list[Score], Meta(description="With explore: of the log-odds.")] = []


class RecommendResponse(PredictResponse, kw_only=True):
    """The ids of the best items, best first, and what is predicted of them; `among` how many."""

    items: list[str]
    among: Int64


class Feature(Struct):
    """A column that a request may carry. `size`: of a vector, how many numbers it has."""

    name: str
    kind: str
    multi_valued: bool
    required: bool
    size: Int64


class Arm(Struct):
    """A model of the server, and its share of the requests that name none."""

    name: str
    label: str
    share: Double


class ModelResponse(Struct):
    """What is served, and how fresh it is."""

    name: str
    ready: bool
    rows: Int64
    staleness_s: Double
    newest_event_ts_us: Int64
    version: ModelVersion
    max_candidates: Int64
    features: list[Feature]
    models: list[Arm]
