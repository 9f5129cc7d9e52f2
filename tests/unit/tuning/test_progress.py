"""The status line of a sweep."""

from rich.cells import cell_len

from ray_gossip.tuning.progress import format_sweep_status


def test_status_line_names_only_the_trials_that_fit() -> None:
    running = [f"trial-{index} at step 1000, accuracy 0.9000" for index in range(8)]
    assert format_sweep_status(1, running) == f"about 1 trial left, 8 running; {running[0]}; {running[1]}"
    assert format_sweep_status(2, []) == "about 2 trials left, 0 running"


def test_status_line_shortens_a_long_description() -> None:
    line = format_sweep_status(3, [f"trial-0 at step 5, {'精度' * 100} 0.5000"])
    assert cell_len(line) <= 120
    assert line.startswith("about 3 trials left, 1 running; trial-0")
    assert line.endswith(" 0.5000")
