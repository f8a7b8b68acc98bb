"""The recorded values of schedules are computed ahead, so that a report starts no program."""

from unittest import mock

from jaxdist.run.metrics import schedules


def test_one_program_serves_many_steps_and_only_the_learning_rate_pauses():
    steps = schedules.BLOCK_STEPS + 50
    values = schedules.ScheduleValues(
        {"learning_rate": lambda count: 2 * count, "momentum": lambda count: 3 * count}, steps
    )
    with mock.patch.object(schedules, "_values", wraps=schedules._values) as program:
        for count in range(steps):
            skipped = count // 100
            expected = {"learning_rate": 2 * (count - skipped), "momentum": 3 * count}
            assert values.look_up(count + 1, {"learning_rate": [count - skipped]}) == expected
    assert program.call_count == 4
    assert max(call.args[1].max() for call in program.call_args_list) == steps - 1


def test_workers_with_different_counts_record_the_mean_of_their_rates():
    values = schedules.ScheduleValues({"learning_rate": lambda count: count**2}, steps=5)
    assert values.look_up(4, {"learning_rate": [1, 3, 3, 3]}) == {"learning_rate": 7}
    assert values.look_up(5, {"learning_rate": [16]}) == {"learning_rate": 256}
