"""Tests of which cases `harness/balancer.py` repeats, and under which names."""

import os
import unittest

from harness import balancer
from harness.catalog import HERE, Case, case_files


def case(name: str, file: str = "node/device.js") -> Case:
    return Case(name, "single", os.path.join(HERE, file))


class Repeated(unittest.TestCase):
    def test_a_device_case_runs_the_same_function_on_another_hub(self):
        original = case("node.mqtt.blob_upload")
        [again] = balancer.repeated([original, case("service.node.twins", "node/service.js")])
        self.assertEqual((again.name_in_file, again.file), (original.name, original.file))
        self.assertEqual((again.kind, again.part, again.tier), ("balanced", "cluster", "all"))

    def test_websocket_cases_wait_for_the_release_tier(self):
        repeated = balancer.repeated([case("node.ws.blob_upload"), case("node.amqpws.twin", "node/device_amqp.js")])
        self.assertEqual([one.tier for one in repeated], ["release", "release"])

    def test_client_certificates_run_only_where_tls_passes_through(self):
        cases = [case(f"node.{transport}.x509") for transport in ("mqtt", "ws", "amqp", "amqpws", "http")]
        self.assertEqual([one.name_in_file for one in balancer.repeated(cases)], ["node.mqtt.x509", "node.amqp.x509"])

    def test_the_files_belong_to_the_suite(self):
        self.assertLessEqual({os.path.join(HERE, file) for file in balancer.FILES}, set(case_files()))


if __name__ == "__main__":
    unittest.main()
