"""What the key of a run's learning curves says about the devices that were scored."""

import pytest
from testlib.released_files import copied

from ddjax.cli import plots


@pytest.mark.parametrize(("name", "devices"), [("finished", "devices"), ("sample", "a sample of the devices")])
def test_only_a_run_with_a_sample_names_it(tmp_path, name, devices):
    run = copied("6477ff6e", f"train/{name}", tmp_path)
    figure = tmp_path / "figure.svg"
    assert plots.main(["plots.py", str(figure), str(run)]) == 0
    assert f"mean over {devices};" in figure.read_text("utf-8")
