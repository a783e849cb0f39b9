"""Kernel launches of a compiled GPU program: which kernels are in CUDA graphs, and which loops the host drives."""

import re
from typing import NamedTuple

_THUNK = re.compile(r"( *)\d+: (k\w+)")
_NO_KERNELS = ("kAsyncDone", "kPartitionId")


class Launches(NamedTuple):
    """Counts of the GPU kernel launches in one training round.

    Attributes:
      different: number of kernels and memory copies; each counts once, even in a loop.
      in_graphs: how many of these kernels and copies are inside CUDA graphs. The host starts all kernels of a graph
        with one call.
      graphs: number of CUDA graphs.
      host_in_loop: whether the host steps through a loop and launches its body in each iteration.
    """

    different: int
    in_graphs: int
    graphs: int
    host_in_loop: bool


def parse_launches(text: str, whole_program: bool = False) -> Launches:
    """Count the kernel launches of a GPU program from its thunks, which are XLA's units of execution.

    Args:
      text: the thunks as XLA dumps them, one per line, each indented according to its nesting.
      whole_program: whether to read the whole program. If false, only the bodies of loops are read. In the program of
        `Simulation.advance`, these bodies make up one training round.
    """
    thunks = [(len(match[1]), match[2]) for line in text.splitlines() if (match := _THUNK.match(line))]
    different = in_graphs = 0
    graphs: set[int] = set()
    host_in_loop = False
    parents: list[int] = []  # indices of the enclosing thunks, the outermost first
    for number, (indent, kind) in enumerate(thunks):
        while parents and thunks[parents[-1]][0] >= indent:
            parents.pop()
        graph_parents = [parent for parent in parents if thunks[parent][1] == "kCommandBuffer"]
        host_in_loop |= kind == "kWhile" and not graph_parents
        repeated = whole_program or any(thunks[parent][1] == "kWhile" for parent in parents)
        leaf = number + 1 == len(thunks) or thunks[number + 1][0] <= indent
        if repeated and leaf and kind not in _NO_KERNELS:
            different += 1
            if graph_parents:
                in_graphs += 1
            graphs.update(graph_parents)
        parents.append(number)
    return Launches(different, in_graphs, len(graphs), host_in_loop)
