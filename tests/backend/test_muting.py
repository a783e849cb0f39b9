"""State of the whole process that the threads of a sweep change is restored, in whichever order they end."""

import gc
import logging
import sys
import threading
import warnings
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import pytest

from ddjax.backend.eager import mute_debugging
from ddjax.backend.muting import mute
from ddjax.backend.waits import waiting_for


@pytest.mark.parametrize(
    "block", [mute_debugging, partial(mute, "stderr", "logging"), partial(waiting_for, "compiling")]
)
def test_overlapping_blocks_leave_the_process_as_it_was(block):
    def read_state():
        return sys.stdout, sys.stderr, sys.breakpointhook, logging.root.manager.disable, gc.get_threshold()

    former = gc.get_threshold()
    gc.set_threshold(700)
    before, first, second = read_state(), block(), block()
    with ThreadPoolExecutor(1) as one, ThreadPoolExecutor(1) as two:
        one.submit(first.__enter__).result()
        two.submit(second.__enter__).result()
        during = read_state()
        one.submit(first.__exit__, None, None, None).result()
        assert read_state() == during != before
        two.submit(second.__exit__, None, None, None).result()
    assert read_state() == before
    gc.set_threshold(*former)


def test_only_the_muted_thread_is_silent(capsys):
    def speak(text):
        print(text)
        warnings.warn(text, stacklevel=1)

    with warnings.catch_warnings(record=True, action="always") as warned, mute("stdout", "warnings"):
        speak("muted")
        (thread := threading.Thread(target=speak, args=["heard"])).start()
        thread.join()
    assert capsys.readouterr().out == "heard\n"
    assert [str(warning.message) for warning in warned] == ["heard"]
