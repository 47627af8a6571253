"""The demo's simulated time runs fast, but never passes the real time."""

from trilith.base.clock import ManualClock
from trilith.demo.site import ClickModel, Site


def test_a_demo_that_ends_late_sends_no_event_from_the_future(monkeypatch):
    clock, times = ManualClock(), []
    site = Site(None, clock, ClickModel(), start_us=clock.now_us() - 10**10, speed=1_000, per_s=1)
    monkeypatch.setattr(site, "_simulate_visit", lambda now_us: (times.append(now_us), site.stop()))
    clock.advance_s(45)
    site._visitor_loop()
    assert times == [clock.now_us()]


def test_site_time_slows_down_with_the_visits(monkeypatch):
    clock, times = ManualClock(), []
    site = Site(None, clock, ClickModel(), start_us=0, speed=100, longest_step_s=0.5)
    monkeypatch.setattr(site, "_simulate_visit", lambda now_us: (times.append(now_us), site.stop()))
    clock.advance_s(60)
    site._visitor_loop()
    assert times == [50 * 10**6]
