"""A kernel that gives rows to the frequent values of a stream (Misra and Gries 1982)."""

from __future__ import annotations

from trilith.base.arrays import I64
from trilith.base.jit.decorators import inlined, kernel


@kernel
def track_frequent_values(
    values: I64, used: int, credit: I64, examples: I64, row_of: I64, holder: I64, since: I64
) -> int:
    """Count the values one by one, and return the number of rows in use afterward.

    There are 2 * capacity + 1 rows, of which the first `used` are taken. Row 0 is never given to a value.
    A value without a row takes a free one. If there is none, and fewer than `capacity` rows have credit, it takes the
    smallest row without credit, which cannot be among the `capacity` largest. Otherwise every row loses one credit.

    These arrays are updated in place:
        credit, examples: Each row's credit and number of examples.
        row_of: The row of each value, or -1.
        holder: The value of each row.
        since: The index into `values` at which each row last got a new value. The other entries do not change.
    """
    row_count = len(credit)
    credited = _count_credited(credit)
    for index in range(len(values)):
        value = values[index]
        row = row_of[value]

        if row < 0:
            if used < row_count:
                row = used
                used += 1
            elif credited < row_count // 2:
                row = _smallest_without_credit(credit, examples)
                row_of[holder[row]] = -1
            else:
                for other in range(1, row_count):
                    credit[other] = max(credit[other] - 1, 0)
                credited = _count_credited(credit)
                continue

            row_of[value] = row
            holder[row] = value
            since[row] = index
            examples[row] = 0

        if row > 0:
            credited += credit[row] == 0
            credit[row] += 1
            examples[row] += 1
    return used


@inlined
def _count_credited(credit: I64) -> int:
    count = 0
    for row in range(1, len(credit)):
        count += credit[row] > 0
    return count


@inlined
def _smallest_without_credit(credit: I64, examples: I64) -> int:
    smallest = 0
    for row in range(1, len(credit)):
        if credit[row] == 0 and (smallest == 0 or examples[row] < examples[smallest]):
            smallest = row
    return smallest
