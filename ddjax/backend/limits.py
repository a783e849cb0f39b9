"""The largest counts that a user can give, so that a slip of the finger is refused before it fills the memory."""

from ddjax.errors import InputError

MOST_DEVICES = 10**6
MOST_LINKS = 10**7  # of a graph, with each direction counted; NetworkX has Python objects for each
MOST_DENSE_LINKS = 10**8  # of a graph that is built as an array
MOST_RUNS = 10**5  # of a sweep or a study
MOST_STEPS = 10**6  # steps, epochs or iterations of one phase of training
MOST_ITEMS = 10**7  # examples in a minibatch or a generated set, and entries along one axis of an array
MOST_HOST_DEVICES = 1024
MOST_SHARDS = 10**4  # of a sweep or a study
MOST_GPUS = 1024  # of one process
MOST_FLAG_FILES = 100  # that one command reads, with repetitions counted
MOST_FLAG_BYTES = 10**6  # in all these files


def check_count(count: float, most: int, things: str, remedy: str) -> None:
    """Raise `InputError` if there are more than `most` of the `things`, such as `runs in a sweep`."""
    if count > most:
        raise InputError(f"{int(count):,} {things} exceed the limit of {most:,}; {remedy}")


def check_links(count: float, most: int = MOST_LINKS) -> None:
    """Raise `InputError` if a graph would have more than `most` links."""
    check_count(count, most, "links", "use fewer devices, or a sparser graph")
