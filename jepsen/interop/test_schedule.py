"""Tests of `harness/schedule.py`, with hubs that answer at once."""

import multiprocessing
import unittest
from unittest import mock

from harness import schedule
from harness.catalog import Case
from harness.site import Over, Ready, Result

CORES = 2


class InstantSite:
    def __init__(self, kind, name, *_):
        self.kind, self.name, self.is_ready, self.running = kind, name, False, {}
        self.process = mock.Mock()
        self.pipe, self.answers = multiprocessing.Pipe()
        self.answers.send(Ready(0))

    def run(self, case):
        self.running[case.name] = case
        self.answers.send(Result(case, None, 0, 0))

    def end(self):
        self.is_ready = False
        self.answers.send(Over())


class Hubs(unittest.TestCase):
    def most_hubs(self, has_room, kind="tiers"):
        """Runs the cases of 30 kinds of hubs. Returns the largest number of hubs that ran at the same time."""
        self.enterContext(mock.patch.object(schedule, "Site", InstantSite))
        self.enterContext(mock.patch.object(schedule.Load, "has_room", return_value=has_room))
        self.enterContext(mock.patch("os.sched_getaffinity", return_value=range(CORES)))
        cases = [Case(f"case.{hub}.{number}", f"{kind}/{hub}", "") for hub in range(30) for number in range(5)]
        hubs, most, ran = 0, 0, []
        for _, event in schedule.Schedule(cases, "", True, {}).results():
            hubs += isinstance(event, Ready) - isinstance(event, Over)
            most = max(most, hubs)
            if isinstance(event, Result):
                ran.append(event.case)
        self.assertCountEqual(ran, cases)
        return most

    def test_a_busy_machine_keeps_no_idle_hubs(self):
        self.assertEqual(self.most_hubs(has_room=False), schedule.ALWAYS * CORES)

    def test_an_idle_machine_gets_a_limited_number_of_hubs(self):
        self.assertEqual(self.most_hubs(has_room=True), schedule.AT_MOST * CORES)

    def test_a_cluster_counts_once_for_each_node(self):
        self.assertEqual(3 * self.most_hubs(has_room=False, kind="cluster"), schedule.ALWAYS * CORES)
        self.assertEqual(3 * self.most_hubs(has_room=True, kind="cluster"), schedule.AT_MOST * CORES)


if __name__ == "__main__":
    unittest.main()
