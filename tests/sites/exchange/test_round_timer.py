"""A timed round ends in time."""

from jaxdist.sites.exchange.round_timer import RoundTimer


def test_a_round_ends_in_time_though_a_machine_becomes_slow_and_processes_agree_seldom():
    now = 0.0
    looks = []

    def agreed(look):
        looks.append(now)
        return look()

    timer = RoundTimer(60.0, agreed, clock=lambda: now)
    step = 0
    while not timer.is_over(step := step + 1):
        now += 0.01 if now < 30 else 0.02
    assert 59.9 < now <= 60
    assert len(looks) < 40
    timer.begin(step, 30.0)
    while not timer.is_over(step := step + 1):
        now += 0.02
    assert 89.8 < now <= 90
