"""Tests of the checks in `harness/tiers.py`. `run.py` applies these checks to the real cases."""

import os
import unittest
from unittest import mock

from harness import tiers
from harness.catalog import case_files

NAMES = ["mqtt.quick", "mqtt.other", "kafka.client", "kafka.slow.connect"]


class Checks(unittest.TestCase):
    def setUp(self):
        self.enterContext(mock.patch.object(tiers, "TEST", {"file.py": ("mqtt.quick",)}))
        self.move("kafka.slow.*", kept="kafka.*")

    def move(self, *patterns, kept, unless=()):
        self.enterContext(mock.patch.object(tiers, "RELEASE", {"Kafka": tiers.Feature(patterns, kept, unless)}))

    def assert_refused(self, names, message):
        with self.assertRaisesRegex(SystemExit, message):
            tiers.check(names, [])

    def test_each_case_has_a_tier(self):
        tiers.check(NAMES, [])
        self.assertEqual([tiers.tier_of(name) for name in NAMES], ["test", "all", "all", "release"])

    def test_a_missing_case_of_the_first_tier_is_refused(self):
        self.assert_refused(NAMES[1:], "no case mqtt.quick")

    def test_a_case_in_two_tiers_is_refused(self):
        self.move("*.quick", kept="kafka.*")
        self.assert_refused(NAMES, "mqtt.quick is in two tiers")

    def test_a_pattern_without_a_case_is_refused(self):
        self.assert_refused(NAMES[:-1], "matches no case")

    def test_a_feature_must_keep_a_client(self):
        self.move("kafka.*", kept="kafka.client")
        self.assert_refused(NAMES, "Kafka: no case kafka.client remains")

    def test_an_exception_keeps_its_cases(self):
        self.move("*", kept="kafka.client", unless=("*.quick", "*.client"))
        tiers.check(NAMES, [])
        self.assertEqual([tiers.tier_of(name) for name in NAMES], ["test", "release", "all", "release"])

    def test_an_exception_without_a_case_is_refused(self):
        self.move("kafka.slow.*", kept="kafka.*", unless=("*.renamed",))
        self.assert_refused(NAMES, "renamed matches no case")

    def test_a_pattern_may_name_cases_that_the_machine_lacks(self):
        self.move("kafka.go.slow", kept="kafka.*")
        tiers.check(NAMES, ["kafka.go.*"])


class Tables(unittest.TestCase):
    def test_the_files_of_the_first_tier_belong_to_the_suite(self):
        here = os.path.dirname(os.path.abspath(__file__))
        self.assertLessEqual({os.path.join(here, file) for file in tiers.TEST}, set(case_files()))


if __name__ == "__main__":
    unittest.main()
