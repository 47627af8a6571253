"""The phrases by which code recognizes a message that was stored or sent as a plain string.

The code that writes such a message and the code that reads it share a constant, so they cannot disagree on the
wording. A value that stays in one process needs no phrase: give it a field for its kind.
"""

# Separates a problem or a cause from the advice that follows it.
ADVICE_SEPARATOR = "; "
# Starts a diagnosis, which the admin protocol sends as "likely cause: CAUSE; ADVICE".
LIKELY_CAUSE = "likely cause:"

# Commands highlight a job's notification if it starts with one of these prefixes.
WARNING_PREFIX = "warning:"
GUARD_PREFIX = "guard:"

# The remaining phrases occur in quarantine reasons, which checkpoints store and count as strings.
# worker.accounting.usability chooses its advice by them.

# The subjects with which a reason starts.
CHECK = "check"
COMPUTED = "computed"
EVENT_TIME = "event time"
LABEL = "label"
LABEL_TIME = "label.known_at"

# Problems with a value.
BEYOND = "beyond"
FEED_CLICK = "a feed's click"
INFINITE = "infinite"
INVALID_VECTOR_ENTRY = "value that is no number"
MISSING = "is missing"
NEGATIVE = "is negative"
NO_DEFAULT = f"{MISSING} and has no default"
NOT_A_NUMBER = "is not a number"
OBJECT = "an object, or"
SEVERAL_VALUES = "holds several values"
TOO_FAR_AHEAD = "too far ahead"
TOO_LARGE = f"is {BEYOND}"
TRANSFORM = "transform"
TRUNCATED_LIST = "list that was cut short"
TWO_READINGS = "two readings"
WRONG_VECTOR_SIZE = "no list of {size} numbers"

# Problems with the format of a record.
CARRIAGE_RETURN = "carriage return"
DECLARED_TYPE = "source.columns says"
ENCODING = "encoding"
FIELDS = "fields"  # ends the reason for a wrong number of fields
LONGER_THAN = "longer than"
NOT_JSON = "not JSON"
NUL_BYTE = "NUL byte"
QUOTE = "quote"
UTF_8 = "UTF-8"

# A problem in training.
GRADIENT = "gradient"
