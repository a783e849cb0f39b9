"""Analysis of the programs that XLA compiles: the operations of a round, their counts, bytes and clock cycles.

XLA's own cost analysis counts the body of a loop only once, so this module parses the program's HLO text instead.
"""

import math
import re
from collections import Counter
from collections.abc import Iterator
from typing import NamedTuple

COLLECTIVES = ("all-gather", "all-reduce", "all-to-all", "collective-permute", "reduce-scatter")
UNESTIMATED = ("gather", "scatter", "sort")  # a TPU's compiler does not estimate their cycles

_WIDTHS = {"f64": 8, "s64": 8, "u64": 8, "f32": 4, "s32": 4, "u32": 4, "bf16": 2, "f16": 2, "s16": 2, "u16": 2}
_ARRAY = re.compile(r"\b(pred|[fsu]\d+|bf16)\[([\d,]*)\](?:\{([\d,]*)(?::([^}]*))?\})?")
_HEAD = re.compile(r"(ENTRY )?%([\w.\-]+) \(.*\{$")
# The kind is the first lower-case word before a parenthesis. No type has such a word: the names of tiles are capital
# letters, as in `:T(8,128)`.
_LINE = re.compile(r"(?:ROOT )?(%[\w.\-]+) = (.*?) ([a-z][a-z0-9\-]*)\((.*)")
_FREE = ("parameter", "constant", "tuple", "get-tuple-element", "bitcast", "partition-id")
_NO_ESTIMATE = 2**60  # the compiler writes a number this large if it has no estimate


class Operation(NamedTuple):
    """One operation of a program that XLA has compiled.

    Attributes:
      kind: opcode, such as `fusion`. XLA splits an asynchronous operation into `NAME-start` and `NAME-done`; only the
        latter is listed, as `NAME`.
      result: type of the result.
      operands: names of the operands.
      times: number of times that the operation runs.
      cycles: the compiler's estimate of the clock cycles of one execution; `None` if there is no estimate.
      inner: opcodes of the operations inside a fusion, with their counts.
    """

    kind: str
    result: str
    operands: tuple[str, ...]
    times: int
    cycles: int | None
    inner: Counter[str]

    def has(self, kind: str) -> bool:
        """Return whether the operation has the opcode `kind`, or is a fusion that contains this opcode."""
        return self.kind == kind or kind in self.inner


def array_bytes(types: str) -> int:
    """Count the bytes of all arrays in an HLO type string such as `f32[8,128]`, including padding to a TPU's tiles."""
    total = 0
    for dtype, dimensions, layout, tiling in _ARRAY.findall(types):
        shape = [int(size) for size in dimensions.split(",") if size]
        if shape and (tile := re.match(r"T\(([\d,]+)\)", tiling)):
            steps = [int(step) for step in tile[1].split(",")]
            for axis, step in zip(map(int, layout.split(",")), reversed(steps), strict=False):  # the fastest axis first
                shape[axis] = math.ceil(shape[axis] / step) * step
        total += _WIDTHS.get(dtype, 1) * math.prod(shape)
    return total


class HloModule:
    """Operations of a program that XLA has compiled, parsed from its HLO text.

    Args:
      text: text of the program, as XLA writes it.
      whole_program: whether to read the whole program. If false, only one iteration of the last loop in the program's
        entry computation is read. In the program of `Simulation.advance`, that iteration is one training round.

    Attributes:
      operations: the operations that compute or move data. Each `Operation.times` counts all iterations of the loops
        around the operation.
    """

    def __init__(self, text: str, whole_program: bool = False):
        self._computations, entry = _parse_computations(text)
        self._lines = {line[1]: line for lines in self._computations.values() for line in lines}
        loops = [line for line in self._computations[entry] if line[3] == "while"]
        parts = (
            [entry]
            if whole_program or not loops
            else [_called_computation(loops[-1], role) for role in ("condition", "body")]
        )
        self.operations = [operation for part in parts for operation in self._walk(part, 1)]

    def _walk(self, computation: str, times: int) -> Iterator[Operation]:
        for line in self._computations[computation]:
            kind = line[3]
            attributes = line[4]
            if kind == "while":
                yield from self._walk(_called_computation(line, "body"), times * self._trips(line))
            elif kind == "call":
                yield from self._walk(_called_computation(line, "to_apply"), times)
            elif kind not in _FREE and not kind.endswith("-start"):
                cycles = re.search(r'"estimated_cycles":"(\d+)"', attributes)
                called = re.search(r"calls=%([\w.\-]+)", attributes)
                yield Operation(
                    kind=kind.removesuffix("-done"),
                    result=line[2],
                    operands=self._operands(line),
                    times=times,
                    cycles=int(cycles[1]) if cycles and int(cycles[1]) < _NO_ESTIMATE else None,
                    inner=Counter(inner[3] for inner in self._computations.get(called[1], [])) if called else Counter(),
                )

    def _operands(self, line: re.Match) -> tuple[str, ...]:
        names = tuple(re.findall(r"%[\w.\-]+", line[4].split("), ")[0]))
        # The only operand of `-done` is the matching `-start`, which has the operands of the asynchronous operation.
        return self._operands(self._lines[names[0]]) if line[3].endswith("-done") else names

    def _trips(self, loop: re.Match) -> int:
        """Return a loop's number of iterations: the compiler's count if known, otherwise the bound in its condition.

        The bound equals the number of iterations because loop counters start at 0.
        """
        if count := re.search(r'"known_trip_count":\{"n":"(\d+)"', loop[4]):
            return int(count[1])
        condition = self._computations[_called_computation(loop, "condition")]
        bounds = [
            int(line[4].partition(")")[0]) for line in condition if line[3] == "constant" and line[4][0].isdigit()
        ]
        return max(bounds, default=1)

    def cycles(self) -> int:
        """Return the compiler's estimate of the clock cycles that one round takes."""
        return sum(operation.times * (operation.cycles or 0) for operation in self.operations)

    def unestimated_bytes(self) -> dict[str, int]:
        """Return opcode → bytes written per round, for the gathers, scatters and sorts that lack a cycle estimate."""
        sizes: Counter[str] = Counter()
        for operation in self.operations:
            for kind in UNESTIMATED:
                if operation.cycles is None and operation.has(kind):
                    sizes[kind] += operation.times * array_bytes(operation.result)
        return dict(sizes)

    def collectives(self) -> dict[str, int]:
        """Return opcode → number of executions per round, for collective operations such as all-reduce."""
        counts: Counter[str] = Counter()
        for operation in self.operations:
            if operation.kind in COLLECTIVES:
                counts[operation.kind] += operation.times
        return dict(counts)

    def collective_bytes(self) -> int:
        """Count the bytes that collective operations return on one accelerator in a round."""
        collectives = (operation for operation in self.operations if operation.kind in COLLECTIVES)
        return sum(operation.times * array_bytes(operation.result) for operation in collectives)

    def kernels(self) -> int:
        """Count the operations that a round launches."""
        return sum(operation.times for operation in self.operations)

    def sorts(self) -> int:
        """Count the sorts in the program; a sort in a loop counts once."""
        return sum(operation.has("sort") for operation in self.operations)

    def traffic_bytes(self) -> int:
        """Count the bytes that a round reads and writes; a gather or a slice counts only the part that it reads."""
        return sum(operation.times * self._traffic(operation) for operation in self.operations)

    def _traffic(self, operation: Operation) -> int:
        written = array_bytes(operation.result)
        read = sorted((array_bytes(self._lines[name][2]) for name in set(operation.operands)), reverse=True)
        if operation.has("gather"):
            gathers = max(operation.inner["gather"], 1)
            return written * (1 + gathers) + sum(min(size, written) for size in read[1:])
        if operation.has("dynamic-slice"):
            return written + sum(min(size, written) for size in read)
        if operation.has("scatter") or operation.has("dynamic-update-slice"):  # in place
            return sum(2 * size for size in read if size < written)
        return written + sum(read)


def _parse_computations(text: str) -> tuple[dict[str, list[re.Match]], str]:
    """Return the operations of each computation, as matches of `_LINE`, and the name of the entry computation."""
    computations: dict[str, list[re.Match]] = {}
    entry, current = "", None
    for line in text.splitlines():
        if head := _HEAD.match(line):
            current = computations[head[2]] = []
            entry = head[2] if head[1] else entry
        elif line.startswith("}"):
            current = None
        elif current is not None and (operation := _LINE.match(line.strip())):
            current.append(operation)
    return computations, entry


def _called_computation(line: re.Match, role: str) -> str:
    """Return the name of the HLO computation that an operation refers to in the attribute `role`, such as `body`."""
    name = re.search(rf"\b{role}=%([\w.\-]+)", line[4])
    assert name, line[0]
    return name[1]
