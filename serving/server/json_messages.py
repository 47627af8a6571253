"""The JSON requests and responses of the Predict service. Their texts appear in the OpenAPI document."""

from typing import Annotated, Any

from msgspec import Meta, Struct

from trilith.base.rpc.http_calls import Double, Int64
from trilith.serving.exploration.policies import DEVIATIONS
from trilith.serving.recommend_messages import Item

_SCALAR = ["string", "number", "boolean", "null"]
# Values are validated on use, where the feature's name is known.
Value = Annotated[
    Any,
    Meta(
        description="A string, number or boolean, or a list of these. A null value omits the feature.",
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
        description="Event time in microseconds since the Unix epoch. If 0 or null, the current time is used.",
    ),
]
Score = Double | None


class Optimistic(Struct, forbid_unknown_fields=True):
    """The default policy: a softmax over the predictions plus `deviations` standard deviations."""

    deviations: Double = DEVIATIONS


class Thompson(Struct, forbid_unknown_fields=True):
    """Thompson sampling: ranks by scores drawn from the posterior. `scale` multiplies the uncertainty."""

    scale: Double = 1.0


class Ucb(Struct, forbid_unknown_fields=True):
    """Upper confidence bound: ranks by the prediction plus `deviations` standard deviations."""

    deviations: Double = 1.0


class EpsilonGreedy(Struct, forbid_unknown_fields=True):
    """Epsilon-greedy: each position gets a random candidate with probability `epsilon`, else the best."""

    epsilon: Double


class Explore(Struct, forbid_unknown_fields=True):
    """At most one exploration policy (default: optimistic). `places` may stand in for that of the request."""

    optimistic: Optimistic | None = None
    thompson: Thompson | None = None
    ucb: Ucb | None = None
    epsilon_greedy: EpsilonGreedy | None = None
    places: Count = 0


class _Request(Struct, forbid_unknown_fields=True, kw_only=True):
    context: Annotated[Features, Meta(description="Features that all candidates share.")] = {}
    model: Annotated[
        str,
        Meta(
            description="Model name, or the alias `live` (the main model) or `candidate` (the challenger)."
        ),
    ] = ""
    request_id: Annotated[
        str | Int64,
        Meta(description="ID that feedback refers to. If empty, the server may generate one."),
    ] = ""
    event_ts_us: Microseconds | None = None
    ignore_unknown_features: bool = False
    will_report: Annotated[
        bool, Meta(description="Whether to train only on the items that you report to /v1/shown.")
    ] = False
    dry_run: Annotated[
        bool, Meta(description="Whether this is a test request, which logs no impressions.")
    ] = False


class PredictRequest(_Request, kw_only=True):
    """A request to score candidates. Each candidate maps the job's column names to feature values."""

    candidates: list[Features]
    places: Annotated[
        Count,
        Meta(
            description="Number of items to show. If set, the server chooses them and logs only them."
        ),
    ] = 0
    explore: Explore | None = None


class Filter(Struct, forbid_unknown_fields=True):
    """A condition that an item attribute must meet."""

    any_of: Value = None
    none_of: Value = None
    at_least: Double | Int64 | None = None
    at_most: Double | Int64 | None = None


class _TopRequest(_Request, kw_only=True):
    k: Count = 10
    where: dict[str, str | Int64 | Double | bool | list[Value] | Filter] | Nothing = {}
    exclude: Annotated[list[Value], Meta(description="IDs of items to exclude.")] = []
    max_per: Annotated[
        dict[str, Int64] | Nothing,
        Meta(description='The most items per value of an item attribute, such as {"author": 2}.'),
    ] = {}
    page: Annotated[
        str, Meta(description="The previous response's `next_page`. Earlier pages are left out.")
    ] = ""


class RecommendRequest(_TopRequest, kw_only=True):
    """A request for the top `k` items. `where` maps attributes to a value, a list of values or a filter."""

    include_had: Annotated[
        bool, Meta(description="Whether to also return items from the user's history.")
    ] = False
    session: Annotated[
        list[Value], Meta(description="IDs of the items of the current visit, oldest first.")
    ] = []
    guest: Annotated[
        str | Int64 | Double,
        Meta(description="ID under which the user's events were logged before login."),
    ] = ""
    explore: Explore | None = None


class SimilarRequest(_TopRequest, kw_only=True):
    """A request for the `k` items most similar to `similar_to`, which is one item's ID or a list of IDs."""

    similar_to: str | Int64 | Double | list[Value]


class ShardVersion(Struct):
    """The version of one shard's weights that the server has applied."""

    shard: Int64
    generation: Int64
    epoch: Int64
    event_ts_us: Int64


class ModelVersion(Struct):
    """The version of a server's weights. The `model` fingerprint changes if the features or model type do."""

    model: str
    shards: list[ShardVersion]


class Choice(Struct):
    """The candidate chosen for one position (by its index in the request), and the choice's propensity."""

    candidate: Int64
    score: Score
    propensity: Score


class PredictResponse(Struct, kw_only=True, omit_defaults=True):
    """The predictions for each candidate, in request order."""

    probabilities: Annotated[
        list[Score], Meta(description="The first label's probabilities or expected values.")
    ]
    request_id: str
    model: str
    loss: str
    staleness_s: Annotated[Double, Meta(description="Age of the weights, in seconds.")]
    newest_event_ts_us: Annotated[
        Int64, Meta(description="Time of the newest event that the model was trained on.")
    ]
    version: ModelVersion
    unknown_fids: Annotated[
        dict[str, Int64], Meta(description="Number of feature IDs without an embedding, by table.")
    ]
    heads: Annotated[dict[str, list[Score]], Meta(description="Predictions by label.")] = {}
    choices: Annotated[list[Choice], Meta(description="Items to show, in order.")] = []
    deviations: Annotated[
        list[Score], Meta(description="Standard deviations of the log odds, if exploring.")
    ] = []
    values: Annotated[
        list[Score], Meta(description="Expected values, if the job sets a value.")
    ] = []


class RecommendResponse(PredictResponse, kw_only=True):
    """The IDs of the top items, best first, and their predictions. `among` is the catalog size."""

    items: list[str]
    among: Int64
    reasons: Annotated[
        list[str], Meta(description='The reason for each item, such as "after X" or "popular".')
    ]
    next_page: Annotated[str, Meta(description="Token to send as `page` for the next items.")] = ""


class Feature(Struct):
    """A column that a request may carry. For a vector, `size` is its number of dimensions."""

    name: str
    kind: str
    multi_valued: bool
    required: bool
    size: Int64


class Arm(Struct):
    """A model on the server, and its share of the requests that do not name a model."""

    name: str
    label: str
    share: Double


class LookupFeature(Struct):
    """A feature that /v1/lookup can read, the sizes of its rows, and the most IDs of one request."""

    name: str
    table: str
    dim: Int64
    linear_weights: Int64
    max_ids: Int64


class ModelResponse(Struct):
    """A description of the served model and its freshness."""

    name: str
    ready: bool
    rows: Int64
    staleness_s: Double
    newest_event_ts_us: Int64
    version: ModelVersion
    max_candidates: Int64
    features: list[Feature]
    models: list[Arm]
    lookup: list[LookupFeature]


class GetItemsRequest(Struct, forbid_unknown_fields=True):
    """The IDs of the items to describe. Without any, the response lists a page of all IDs."""

    items: list[str | Int64] = []
    page: Annotated[str, Meta(description="The next_page of the previous list.")] = ""


class GetItemsResponse(Struct):
    """The requested items, or the IDs of items that are not withdrawn. The last page has an empty next_page."""

    items: list[Item]
    ids: list[str]
    next_page: str


class LookupRequest(Struct, forbid_unknown_fields=True):
    """A request for the embeddings of one feature's IDs. The job must list the feature in serve.lookup."""

    feature: str
    ids: list[str | Int64]
    model: Annotated[
        str, Meta(description="Model name, or the alias `live` (the default) or `candidate`.")
    ] = ""
    base64: Annotated[
        bool, Meta(description="Whether to return `embeddings_base64`, which is much faster.")
    ] = False


class LookupResponse(Struct, kw_only=True, omit_defaults=True):
    """The rows of the requested IDs, in request order."""

    found: Annotated[
        list[bool],
        Meta(
            description="Whether each ID has an embedding. Otherwise it gets its initial values, or "
            "zeros if its feature has `admission`."
        ),
    ]
    dim: Annotated[Int64, Meta(description="Size of an embedding.")]
    embeddings: Annotated[list[list[Score]], Meta(description="Each ID's embedding.")] = []
    embeddings_base64: Annotated[
        bytes,
        Meta(description="With `base64`, all embeddings as little-endian 32-bit floats instead."),
    ] = b""
    weights: Annotated[
        list[list[Score]], Meta(description="Each ID's linear weights, if the model has any.")
    ] = []
    model: str
    staleness_s: Annotated[Double, Meta(description="Age of the weights, in seconds.")]
    newest_event_ts_us: Annotated[
        Int64, Meta(description="Time of the newest event that the model was trained on.")
    ]
    version: ModelVersion
