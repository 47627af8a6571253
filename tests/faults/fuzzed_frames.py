"""A shard with every kind of table and variable, and valid frames for it, which the fuzzer then mutates."""

from dataclasses import replace

import numpy as np

from tests.ps.net.leading import report_of
from tests.ps.test_stacking import COLUMNS, merged, stream
from trilith.model.stages.floor import FLOOR, FloorMerger, train_floor_copy
from trilith.ps.dense.spec import DenseSpec
from trilith.ps.exchange import loop_messages, messages
from trilith.ps.loop import LoopFence, LoopRead, LoopStep, Position
from trilith.ps.merge_rules import AttachToEmbedding
from trilith.ps.messages import (
    BATCH_SHARE,
    HAS_ROW,
    STEP_SCALES,
    WITH_STATE,
    Origin,
    Push,
    RowGradients,
    StateUpdate,
    Turn,
)
from trilith.ps.optimizers import AdaGrad, Adam, Kalman, RunningMean
from trilith.ps.optimizers.initializers import Initializer
from trilith.ps.optimizers.stacking import BUFFERED, StackedRegression, pack_examples
from trilith.ps.shard.shard import ShardSpec
from trilith.ps.state.counters import WindowedCounters
from trilith.ps.state.label_counts import LabelCounts
from trilith.ps.state.tables import state_table_spec
from trilith.ps.stream import Span
from trilith.ps.table import SlotPolicy, TableSpec
from trilith.recommend.model.tables import AddDecayed, AddNeighbors

_TTL_S = 50
_IDS = 200
_ROWS = 6
_COUNTERS = WindowedCounters(outcomes=2, windows_s=(60,))
_REGRESSION = StackedRegression(inputs=4, linear=(0, 1, 2), stumps=16)
_NEW_FLOOR = np.float32([1, 0.5, 1, 1, 0])
_KALMAN = TableSpec("kalman", 3, Kalman(), Initializer("normal", 0.1, 1))
_ADAGRAD = TableSpec("adagrad", 4, AdaGrad(), slots=(SlotPolicy(0, _TTL_S),))
_STATE_TABLES = (
    state_table_spec("counters", _COUNTERS.width, _COUNTERS, {0: _TTL_S}),
    state_table_spec("pairs", 3, LabelCounts(_IDS // 2), {0: None}),
    state_table_spec("names", 2, AttachToEmbedding(), {0: _TTL_S}),
    state_table_spec("decayed", 14, AddDecayed(), {0: None}),
    state_table_spec("neighbors", 9, AddNeighbors(), {0: None}),
)
SPEC = ShardSpec(
    "m",
    (_KALMAN, _ADAGRAD, *_STATE_TABLES),
    (
        DenseSpec("layer", (3, 2), Adam(), init_scale=0.3, weight_decay=0.01),
        DenseSpec("linear", (3,), Kalman()),
        DenseSpec("labels.mean", (2,), RunningMean(2)),
        DenseSpec(FLOOR, (5,), FloorMerger(), initial=_NEW_FLOOR),
        DenseSpec("stack", _REGRESSION.shape, _REGRESSION),
    ),
    seed=9,
)
# No forged token is higher, so none fences the later steps.
LOOP_FENCE = LoopFence(token=(1 << 63) - 1, history=7)


class ValidFrames:
    """A seeded source of the messages of valid frames. Each push starts a partition, so none needs an earlier one."""

    def __init__(self, seed):
        self._random = np.random.default_rng(seed)
        self._pushes = 0
        self._history = self._examples(BUFFERED)
        self._regression, _ = merged(_REGRESSION, self._history)

    def first_push(self):
        """Return a push that fills all tables, and fits the regression."""
        return replace(self._push(share=1), dense={"stack": self._history})

    def next_messages(self, loop_step):
        """Return the messages of a frame, for a shard that has `loop_step` steps of a user's own loop."""
        push = self._push(share=0.3)
        position = Position(LOOP_FENCE.history, loop_step)
        match self._random.integers(9):
            case 0:
                return [self._pull()]
            case 1:
                report = report_of(self._choice("ab"), self._pushes, is_first=self._is_chosen(0.5))
                return [messages.encode_report(report, 0.001)]
            case 2:
                turn = Turn(after=self._choice((0, 0, 1)), token=1, wait_ms=1)
                return [messages.encode_push(replace(push, turn=turn))]
            case 3:
                return [messages.encode_push(push), self._pull(), self._pull()]
            case 4:
                return [self._loop_read(position)]
            case 5 | 6:
                return [self._loop_step(position)]
            case _:
                return [messages.encode_push(push)]

    def _pull(self):
        keys = [table.name for table in SPEC.tables] + ["kalman" + WITH_STATE, "adagrad" + HAS_ROW]
        fids = {key: self._fids() for key in keys if self._is_chosen(0.3)}
        return messages.encode_pull(fids, dense=self._choice((False, True, "layers", "layer_lag")))

    def _loop_read(self, position):
        fids = {table.name: self._fids() for table in (_KALMAN, _ADAGRAD) if self._is_chosen(0.7)}
        read = LoopRead(fids, self._choice((position, None)), time_s=self._pushes)
        return loop_messages.encode_read(read)

    def _loop_step(self, position):
        """Return a step that trains or assigns rows, and may name some."""
        optimizers = {"adagrad": AdaGrad(learning_rate=0.3)}
        step = LoopStep(position, self._pushes * 1_000_000, examples=10, optimizers=optimizers)
        if self._is_chosen(0.5):
            step = replace(step, state={"names": self._state()["names"]})

        if self._is_chosen(0.7):
            step = replace(step, rows={"adagrad": self._rows()["adagrad"]})
        else:
            weights = self._floats(_ROWS, _ADAGRAD.width)
            step = replace(step, assigned={"adagrad": StateUpdate(self._fids(), weights)})
        return loop_messages.encode_step(step, LOOP_FENCE.token)

    def _push(self, share):
        """Return a push that has each possible part with the probability `share`."""
        self._pushes += 1
        rows, state, dense = (
            {key: part for key, part in parts.items() if self._is_chosen(share)}
            for parts in (self._rows(), self._state(), self._dense())
        )
        return Push(
            (Span(f"p{self._pushes}", 0, 10),),
            event_ts_us=self._pushes * 1_000_000,
            rows=rows,
            state=state,
            dense=dense,
            origin=Origin((0,), 1.0, 2) if self._is_chosen(0.5) else None,
            examples=10,
            covered_us=1_000,
        )

    def _rows(self):
        counts = np.ones(_ROWS, np.uint32)
        kinds = np.zeros(_ROWS, np.uint8)
        trained = self._floats(_ROWS, _KALMAN.width + _KALMAN.state_width)
        return {
            "kalman": RowGradients(self._fids(), self._floats(_ROWS, 3), counts),
            "kalman" + WITH_STATE: RowGradients(self._fids(), trained, counts, self._floats(_ROWS)),
            "adagrad": RowGradients(
                self._fids(), self._floats(_ROWS, 4), counts, self._floats(_ROWS), counts, kinds
            ),
        }

    def _state(self):
        ticks = np.full((_ROWS, _COUNTERS.width), self._pushes, np.uint32)
        rows = {
            "adagrad": self._floats(_ROWS, 0),
            "counters": ticks.view(np.float32),
            "pairs": self._floats(_ROWS, 3),
            "names": ticks[:, :3].copy().view(np.float32),
            "decayed": self._random.random((_ROWS, 2)).view(np.float32),
            "neighbors": self._floats(_ROWS, 3),
        }
        return {name: StateUpdate(self._fids(), values) for name, values in rows.items()}

    def _dense(self):
        floor = self._floats(4, _ROWS)
        floor[1::2] = floor[1::2].round()  # the labels, and which examples are predicted together
        if self._is_chosen(0.5):
            floor = train_floor_copy(_NEW_FLOOR, floor)
        examples = self._examples(self._choice((8, 256)))
        if self._is_chosen(0.5):
            examples = _REGRESSION.summarize(self._regression, examples)
        return {
            "layer": self._floats(3, 2),
            "linear" + WITH_STATE: self._floats(2, SPEC.dense[1].word_count),
            "labels.mean": self._floats(2),
            BATCH_SHARE: np.float32([0.5]),
            STEP_SCALES: self._floats(2),
            FLOOR: floor,
            "stack": examples,
        }

    def _examples(self, count):
        inputs, logits, _, labels = stream(count, int(self._random.integers(1 << 32)))
        return pack_examples(inputs, COLUMNS, logits, labels, None)

    def _fids(self):
        return self._random.choice(_IDS, _ROWS, replace=False).astype(np.uint64)

    def _floats(self, *shape):
        return self._random.random(shape, np.float32)

    def _choice(self, options):
        return options[self._random.integers(len(options))]

    def _is_chosen(self, probability):
        return self._random.random() < probability
