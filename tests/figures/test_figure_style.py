"""Letters in figures."""

import logging
import warnings

import pytest

from ddjax.reports.figures import figure_style


@pytest.mark.parametrize(("fonts", "lines"), [((), 1), (("STIXNonUnicode",), 0)])
def test_letters_come_from_another_font_or_one_line_says_so(tmp_path, monkeypatch, caplog, fonts, lines):
    """Matplotlib ships the second font, which has letters of the private use area that its own font lacks."""
    monkeypatch.setattr(figure_style, "FONTS", fonts)
    figure_style._log_missing_glyphs.cache_clear()
    with warnings.catch_warnings(record=True) as caught:
        for name in ("first.png", "second.svg"):
            with figure_style.default_style():
                figure = figure_style.Figure()
                figure.suptitle("\ue000\ue001")
                figure.savefig(tmp_path / name)
    assert not caught
    assert caplog.text.count("no installed font has") == lines


def test_a_fallback_font_without_bold_letters_causes_no_warning(monkeypatch, caplog):
    monkeypatch.setattr(figure_style, "FONTS", ("cmr10",))
    with figure_style.default_style():
        figure = figure_style.Figure()
        figure.suptitle("a title", fontweight="bold")
        figure.draw_without_rendering()
    assert not caplog.records
    assert not logging.getLogger("matplotlib.font_manager").filters
