"""A planted fault meets the tests that execute its lines, the most specific first."""

from mutations import nearest_tests

EXECUTED = {
    "broad": {1, 2},
    "slow": {1, 2, 3, 4},
    "specific[a]": {1, 2, 3, 4},
    "specific[b]": {1, 2, 3, 4},
    "elsewhere": {1, 9},
}
DURATIONS = dict.fromkeys(EXECUTED, 0.5) | {"slow": 60}


def test_the_nearest_tests_come_first_and_others_never():
    tests, _ = nearest_tests.choose(range(2, 4), EXECUTED, DURATIONS, seconds=100)
    assert tests == ["specific[a]", "specific[b]", "broad", "slow"]


def test_a_line_that_no_test_is_known_to_execute_gets_all_tests_of_its_file():
    tests, _ = nearest_tests.choose(range(7, 8), EXECUTED, DURATIONS, seconds=100)
    assert sorted(tests) == sorted(EXECUTED)


def test_tests_that_do_not_fit_into_the_time_are_only_counted():
    chosen = nearest_tests.choose(range(2, 4), EXECUTED, DURATIONS, seconds=1)
    assert chosen == (["specific[a]", "specific[b]"], 4)


def test_a_record_gives_the_lines_of_each_test(tmp_path):
    (tmp_path / "first").write_text("test_a[x:1]\nstep.py:3\nother.py:4\nstep.py:5\nstep.py:3\n")
    (tmp_path / "second").write_text("test_b\nother.py:3\n")
    executed = nearest_tests.read_executed_lines(tmp_path, {"step.py"})
    assert executed == {"step.py": {"test_a[x:1]": {3, 5}}}
