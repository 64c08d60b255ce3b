"""Tests of the Helm chart that need no Kubernetes. chart.sh runs them, and kubernetes.py uses a real cluster."""

import base64
import json
import os
import shutil
import socket
import subprocess
import tempfile
import tomllib
import unittest
from pathlib import Path

import yaml
from chart_kit import (
    CHART,
    Object,
    Refused,
    containers,
    existing,
    helm,
    main_container,
    notes,
    of_kind,
    one,
    pod,
    render,
    variables,
    volume_at,
)

OLD_VALUES = Path(__file__).with_name("chart-values-0.2.0.yaml")
KEY = existing("Secret", "hub-fleetline-cluster-key")
BACKUP = {"backup": {"schedule": "@daily", "claim": "backups", "keySecret": "backup-key"}}
KEYLESS: Object = {"schedule": "@daily", "claim": "backups"}
RESTORE = {**BACKUP, "restore": {"enabled": True}}
REQUIRED = "requiredDuringSchedulingIgnoredDuringExecution"
MOUNTS = {
    "tls": {"secret": "public", "trustedConfigMap": "company"},
    "dataKey": {"secret": "new", "previousSecret": "old"},
    "extraVolumes": [{"name": "share", "persistentVolumeClaim": {"claimName": "files"}}],
    "extraVolumeMounts": [{"name": "share", "mountPath": "/files"}],
}


def cluster(replicas: int, claims: tuple[int, ...] = ()) -> list[Object]:
    volumes = [existing("PersistentVolumeClaim", f"data-hub-fleetline-{number}") for number in claims]
    return [KEY, existing("StatefulSet", "hub-fleetline", spec={"replicas": replicas}), *volumes]


def key_secret(objects: list[Object]) -> str:
    return volume_at(pod(objects), variables(pod(objects))["FLEETLINE_CLUSTER_KEY"])["secret"]["secretName"]


def service(values: Object) -> Object:
    """The spec of the clients' service."""
    return of_kind(render(values), "Service")[0]["spec"]


def job_pods(values: Object) -> list[Object]:
    """The specs of the pods that back up, restore and scale down."""
    restoring, shrinking = render({**RESTORE, **values}), render(values, cluster(5))
    return [pod(restoring, "CronJob")["spec"], pod(restoring, "Job")["spec"], pod(shrinking, "Job")["spec"]]


def create_flags(objects: list[Object]) -> list[str]:
    """The flags of the scheduled `backup create`."""
    return containers(pod(objects, "CronJob"))[1]["args"][3:]


def hook_events(objects: list[Object]) -> str:
    return one(objects, "Job")["metadata"]["annotations"]["helm.sh/hook"]


class Values(unittest.TestCase):
    def test_lint(self) -> None:
        helm(["lint", "--strict", str(CHART)], {**RESTORE, **MOUNTS}, [])

    def test_schema_and_manual_have_every_value(self) -> None:
        schema = json.loads((CHART / "values.schema.json").read_text())["properties"]
        manual = (CHART / "../../docs/reference/deployment.md").read_text()
        values = yaml.safe_load((CHART / "values.yaml").read_text())
        self.assertEqual(set(values), set(schema))
        for name, rule in schema.items():
            for path in [f"{name}.{field}" for field in rule.get("properties", {})] or [name]:
                self.assertTrue(f"`{path}`" in manual, path)

    def test_mistakes_are_named(self) -> None:
        for values, message in [
            ({"nodes": "three"}, "nodes"),
            ({"backup": {"shedule": "@daily"}}, "shedule"),
            ({"backup": {"url": "/tmp/lost-with-the-pod"}}, "url"),
            ({"backup": {"schedule": "@daily"}}, "backup.url or backup.claim"),
            ({"hub": {"file": "{}", "configMap": "hub"}}, "not both"),
            ({"hub": {"files": {"a": ""}}}, "need a hub file"),
            ({"serviceSpec": {"ports": [{"nodePort": 30443}]}}, "`ports` in podSpec or serviceSpec needs a name"),
            ({"extraEnv": [{"name": "FLEETLINE_HUB_NAME", "value": "a"}]}, "FLEETLINE_HUB_NAME, which is already set"),
        ]:
            self.assertRaisesRegex(Refused, message, render, values)

    def test_options_are_written_as_nodes_read_them(self) -> None:
        options = {"connections_per_address": 1_000_000, "proxies": ["a", "b"], "ops_exposed": False, "zone": None}
        found = variables(pod(render({"options": options})))
        texts = [found.get(f"FLEETLINE_{name.upper()}") for name in options]
        self.assertEqual(texts, ["1000000", "a,b", "false", None])

    def test_unknown_values_get_a_warning(self) -> None:
        text = notes({"node": 5, "global": {}, "service": {"ports": {"mqttPlain": 1883}}})
        self.assertIn("unknown values: node, service.ports.mqttPlain\n", text)

    def test_unknown_nested_values_get_a_warning(self) -> None:
        sections = "image", "jobResources", "resources", "service", "storage"
        text = notes({section: {"wrong": False} for section in sections})
        self.assertIn(f"unknown values: {', '.join(f'{section}.wrong' for section in sections)}\n", text)

    def test_no_section_of_the_schema_ignores_a_key_silently(self) -> None:
        schema = json.loads((CHART / "values.schema.json").read_text())["properties"]
        lenient = [name for name, rule in schema.items() if "properties" in rule and "additionalProperties" not in rule]
        text = notes({name: {"wrong": 1} for name in lenient})
        self.assertEqual([name for name in lenient if f"{name}.wrong" not in text], [])

    def test_known_values_get_no_warning(self) -> None:
        values = {
            "podSpec": {"priorityClassName": "high"},
            "serviceSpec": {"sessionAffinity": "ClientIP"},
            "resources": {"limits": {"memory": "1Gi"}},
            "service": {"ports": {"amqp": None, "mqttQuic": 8883, "clients": 4433}},
        }
        self.assertNotIn("WARNING", notes(values))

    def test_all_objects_name_their_namespace(self) -> None:
        objects = render(RESTORE) + render({"hub": {"file": "{}"}}, [])
        self.assertEqual({item["metadata"].get("namespace") for item in objects}, {"iot"})

    def test_requests_stay_within_limits(self) -> None:
        for limits, requests in [
            ({"memory": "256Mi", "cpu": 2}, {"memory": "256Mi", "cpu": "500m"}),
            ({"memory": "1Ti", "cpu": 0.25}, {"memory": "1Gi", "cpu": 0.25}),
        ]:
            found = main_container(pod(render({"resources": {"limits": limits}})))["resources"]
            self.assertEqual(found, {"limits": limits, "requests": requests})

    def test_another_user_keeps_the_other_restrictions(self) -> None:
        found = pod(render({"podSecurityContext": {"runAsUser": 1000650000}}))["spec"]["securityContext"]
        self.assertEqual((found["runAsUser"], found["seccompProfile"]), (1000650000, {"type": "RuntimeDefault"}))

    def test_pods_get_a_service_account_token_only_on_request(self) -> None:
        requested = {"podSpec": {"automountServiceAccountToken": True}}
        for values, expected in ({}, False), ({"serviceAccountName": "hub"}, False), (requested, True):
            recovering = pod(render({**values, "recover": {"enabled": True}}), "Job")
            for spec in pod(render(values))["spec"], recovering["spec"], *job_pods(values):
                self.assertIs(spec["automountServiceAccountToken"], expected)

    def test_options_keep_the_service_working(self) -> None:
        template = pod(render({"options": {"https-listen": "0.0.0.0:8443", "host_names": ["a.example"]}}))
        self.assertIn({"name": "https", "containerPort": 8443}, main_container(template)["ports"])
        found = variables(template)
        self.assertEqual(found["FLEETLINE_HTTPS_LISTEN"], "0.0.0.0:8443")
        self.assertEqual(found["FLEETLINE_PUBLIC_PORTS"], "https=443")
        self.assertRegex(found["FLEETLINE_HOST_NAMES"], "^hub-fleetline,.*,a.example$")

    def test_ports(self) -> None:
        objects = render({"hubName": "hub.example", "service": {"ports": {"kafka": 19093, "mqttQuic": 8883}}})
        ports = of_kind(objects, "Service")[0]["spec"]["ports"]
        self.assertIn({"name": "kafka", "port": 19093, "targetPort": "kafka"}, ports)
        self.assertIn({"name": "mqtt-quic", "port": 8883, "targetPort": 8883, "protocol": "UDP"}, ports)
        found = variables(pod(objects))
        self.assertEqual(found["FLEETLINE_KAFKA_ADVERTISE"], "hub.example:19093")
        self.assertEqual(found["FLEETLINE_KAFKA_SINGLE_ADDRESS"], "true")
        self.assertEqual(found["FLEETLINE_PUBLIC_PORTS"], "kafka=19093")
        without = json.dumps(render({"service": {"ports": {"kafka": None}}}))
        self.assertNotRegex(without, 'FLEETLINE_KAFKA|"targetPort": "kafka"')

    def test_null_keeps_any_port_off_the_service(self) -> None:
        ports = service({"service": {"ports": {"https": None, "amqp": None, "kafka": "9093"}}})["ports"]
        self.assertEqual([(port["name"], port["port"]) for port in ports], [("mqtt", 8883), ("kafka", 9093)])

    def test_notes_name_the_file_of_a_private_ca(self) -> None:
        values = {"tls": {"secret": "public"}}
        path = notes(values).partition("--ca-file ")[2].split()[0]
        self.assertEqual(volume_at(pod(render(values)), path)["secret"]["secretName"], "public")

    def test_certificates_and_keys_reach_nodes_and_the_restore(self) -> None:
        objects = render({**RESTORE, **MOUNTS})
        for template in pod(objects), pod(objects, "Job"):
            found = variables(template)
            for option, secret in [("FRONT_KEY", "public"), ("DATA_KEY", "new"), ("DATA_KEY_BEFORE", "old")]:
                volume = volume_at(template, found[f"FLEETLINE_{option}"].removeprefix("file:"))
                self.assertEqual(volume["secret"], {"secretName": secret, "defaultMode": 0o440})
            self.assertEqual(volume_at(template, found["FLEETLINE_CLIENT_FOLDER"])["emptyDir"]["medium"], "Memory")
            self.assertEqual(volume_at(template, found["SSL_CERT_DIR"])["configMap"]["name"], "company")
            self.assertEqual(volume_at(template, "/files")["name"], "share")

    def test_hub_file_with_secrets_and_apps(self) -> None:
        file = {"devices": {"a": {"tags": {"count": 1_000_000}}}}
        hub = {"file": file, "files": {"apps/a/host.json": "{}"}, "mounts": {"keys": {"secret": {"secretName": "k"}}}}
        objects = render({"hub": hub})
        path = Path(variables(pod(objects))["FLEETLINE_APPLY"])
        items = volume_at(pod(objects), str(path))["projected"]["sources"][0]["secret"]["items"]
        files = {item["path"]: base64.b64decode(one(objects, "Secret")["data"][item["key"]]) for item in items}
        self.assertEqual(json.loads(files[path.name], parse_float=str), file)
        self.assertEqual(files["apps/a/host.json"], b"{}")
        self.assertEqual(volume_at(pod(objects), f"{path.parent}/keys/owner")["secret"]["secretName"], "k")
        changed = render({"hub": {**hub, "files": {"apps/a/host.json": "{ }"}}})
        self.assertNotEqual(pod(changed), pod(objects), "a changed app must restart the pods")


class Spreading(unittest.TestCase):
    def test_the_defaults_fit_on_one_machine(self) -> None:
        spec = pod(render({}))["spec"]
        self.assertNotIn("affinity", spec)
        self.assertEqual([rule["whenUnsatisfiable"] for rule in spec["topologySpreadConstraints"]], ["ScheduleAnyway"])

    def test_nodes_need_their_own_machines_beside_the_users_rules(self) -> None:
        own = {"topologyKey": "rack", "labelSelector": {"matchLabels": {"app": "database"}}}
        affinity = {"podAntiAffinity": {REQUIRED: [own]}}
        for given, rules in (None, []), (affinity, [own]):
            objects = render({"requireSpread": True, "spreadOver": "zone", "podSpec": {"affinity": given}})
            selector = one(objects, "StatefulSet")["spec"]["selector"]
            apart = {"topologyKey": "kubernetes.io/hostname", "labelSelector": selector}
            spec = pod(objects)["spec"]
            self.assertEqual(spec["affinity"], {"podAntiAffinity": {REQUIRED: [*rules, apart]}})
            (spread,) = spec["topologySpreadConstraints"]
            self.assertEqual((spread["topologyKey"], spread["whenUnsatisfiable"]), ("zone", "DoNotSchedule"))

    def test_jobs_need_no_machine_of_their_own(self) -> None:
        self.assertEqual(job_pods({"requireSpread": True}), job_pods({}))

    def test_notes_say_what_a_lost_machine_can_cost(self) -> None:
        for values in {}, {"requireSpread": True, "nodes": 2}:
            self.assertRegex(notes(values), r"(?s)lost machine.*acknowledged messages.*requireSpread=true")
        self.assertNotIn("lost machine", notes({"requireSpread": True}))


class Maps(unittest.TestCase):
    def test_false_zero_lists_and_null_change_only_their_fields(self) -> None:
        expected = pod(render({}))["spec"] | {"automountServiceAccountToken": True, "enableServiceLinks": True}
        expected["securityContext"] |= {"runAsNonRoot": False, "fsGroup": 0, "sysctls": []}
        del expected["securityContext"]["runAsUser"], expected["topologySpreadConstraints"]
        patch = {
            "automountServiceAccountToken": True,
            "enableServiceLinks": True,
            "securityContext": {"runAsNonRoot": False, "fsGroup": 0, "sysctls": [], "runAsUser": None},
            "topologySpreadConstraints": None,
        }
        self.assertEqual(pod(render({"podSpec": patch}))["spec"], expected)

    def test_containers_and_volumes_are_merged_by_name(self) -> None:
        sidecar, volume = {"name": "proxy", "image": "proxy"}, {"name": "share", "emptyDir": {}}
        variable, mount = {"name": "TZ", "value": "UTC"}, {"name": "tmp", "mountPath": "/var/tmp"}
        node = {"name": "fleetline", "readinessProbe": {"periodSeconds": 9}, "env": [variable], "volumeMounts": [mount]}
        expected = pod(render({}))
        main_container(expected)["readinessProbe"]["periodSeconds"] = 9
        main_container(expected)["env"].append(variable)
        main_container(expected)["volumeMounts"].append(mount)
        expected["spec"]["containers"].append(sidecar)
        expected["spec"]["volumes"].append(volume)
        self.assertEqual(pod(render({"podSpec": {"containers": [sidecar, node], "volumes": [volume]}})), expected)

    def test_jobs_get_all_but_containers_and_spreading(self) -> None:
        sidecars, volume = [{"name": "proxy", "image": "proxy"}], {"name": "share", "emptyDir": {}}
        shared = {"priorityClassName": "high", "affinity": {"nodeAffinity": {REQUIRED: {"nodeSelectorTerms": []}}}}
        patch = shared | {
            "affinity": shared["affinity"] | {"podAntiAffinity": {REQUIRED: [{"topologyKey": "rack"}]}},
            "topologySpreadConstraints": [{"topologyKey": "rack"}],
            "containers": sidecars,
            "initContainers": sidecars,
            "restartPolicy": "Always",
            "volumes": [volume],
        }
        expected = [spec | shared | {"volumes": [*spec["volumes"], volume]} for spec in job_pods({})]
        self.assertEqual(job_pods({"podSpec": patch}), expected)

    def test_single_values_apply_unless_the_map_overrides_them(self) -> None:
        values = {"nodeSelector": {"disk": "ssd"}, "tolerations": [{"key": "a"}], "serviceAccountName": "hub"}
        patch = {"nodeSelector": {"pool": "iot"}, "tolerations": [{"key": "b"}]}
        spec = pod(render({**values, "podSpec": patch}))["spec"]
        self.assertEqual([spec[name] for name in values], [{"disk": "ssd", "pool": "iot"}, [{"key": "b"}], "hub"])

    def test_only_the_clients_service_gets_its_map(self) -> None:
        fields = {"loadBalancerSourceRanges": ["192.0.2.0/24"], "allocateLoadBalancerNodePorts": False}
        patch = {**fields, "externalTrafficPolicy": None, "ports": [{"name": "https", "nodePort": 30443}]}
        expected = of_kind(render({}), "Service")
        spec = expected[0]["spec"]
        spec |= fields
        spec["ports"][1]["nodePort"] = 30443
        del spec["externalTrafficPolicy"]
        self.assertEqual(of_kind(render({"serviceSpec": patch}), "Service"), expected)

    def test_the_traffic_policy_follows_the_type_in_the_map(self) -> None:
        self.assertEqual(service({"serviceSpec": {"type": "ClusterIP"}}), service({"service": {"type": "ClusterIP"}}))


class Upgrades(unittest.TestCase):
    def test_reused_values_of_0_2_0_get_the_current_defaults(self) -> None:
        with tempfile.TemporaryDirectory() as directory:
            chart = Path(shutil.copytree(CHART, f"{directory}/chart"))
            shutil.copy(OLD_VALUES, chart / "values.yaml")
            old = {"keySecret": "fleetline-key", "service": {"ports": {"kafka": None}}}
            for values in {}, BACKUP:
                self.assertEqual(render(values, cluster(5), chart), render({**old, **values}, cluster(5)))
            for values in RESTORE, {"recover": {"enabled": True}}:
                self.assertEqual(pod(render(values, chart=chart), "Job"), pod(render({**old, **values}), "Job"))
            forgotten = {"dataKey": {"secret": "data"}, "backup": KEYLESS}
            self.assertRaisesRegex(Refused, "backup.unencrypted=true", render, forgotten, chart=chart)
            declared = {**forgotten, "backup": {**KEYLESS, "unencrypted": True}}
            self.assertEqual(create_flags(render(declared, chart=chart)), ["--unencrypted"])

    def test_immutable_fields_are_those_of_0_2_0(self) -> None:
        spec = one(render({**MOUNTS, "podLabels": {"team": "iot"}}), "StatefulSet")["spec"]
        for mutable in "replicas", "template", "minReadySeconds":
            del spec[mutable]
        claim = {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "20Gi"}}}
        self.assertEqual(spec, {
            "serviceName": "hub-fleetline-nodes",
            "podManagementPolicy": "Parallel",
            "selector": {"matchLabels": {"app.kubernetes.io/name": "fleetline", "app.kubernetes.io/instance": "hub"}},
            "volumeClaimTemplates": [{"metadata": {"name": "data"}, "spec": claim}],
        })

    def test_restarts_wait_before_and_after_each_pod(self) -> None:
        objects = render({})
        self.assertEqual(one(objects, "StatefulSet")["spec"]["minReadySeconds"], 10)
        self.assertEqual(main_container(pod(objects))["lifecycle"], {"preStop": {"sleep": {"seconds": 5}}})
        for without in render({}, kubernetes="1.29.0"), render({"preStopSeconds": 0}):
            self.assertNotIn("lifecycle", main_container(pod(without)))


class ClusterKey(unittest.TestCase):
    def test_a_key_is_generated_once(self) -> None:
        objects = render({}, [])
        secret = one(objects, "Secret")
        self.assertEqual(key_secret(objects), secret["metadata"]["name"])
        self.assertIn("pre-install", secret["metadata"]["annotations"]["helm.sh/hook"])
        again = render({}, [secret, existing("Secret", "fleetline-key")])
        self.assertEqual((key_secret(again), of_kind(again, "Secret")), (key_secret(objects), []))

    def test_the_users_key_is_never_replaced(self) -> None:
        for objects, name in [
            (render({}), "fleetline-key"),
            (render({}, [existing("Secret", "fleetline-key")]), "fleetline-key"),
            (render({"keySecret": "mine"}, []), "mine"),
        ]:
            self.assertEqual((key_secret(objects), of_kind(objects, "Secret")), (name, []))

    def test_existing_data_gets_no_new_key(self) -> None:
        for values, installed in ({}, [existing("PersistentVolumeClaim", "data-hub-fleetline-1")]), (RESTORE, []):
            self.assertRaisesRegex(Refused, "would not match", render, values, installed)

    def test_notes(self) -> None:
        text = notes({})
        self.assertIn("exec hub-fleetline-0 -- fleetline ca-certificate", text)
        self.assertNotIn("WARNING", text)
        self.assertIn("The secret mine doesn't exist", notes({"keySecret": "mine"}))


class Scaling(unittest.TestCase):
    def test_nodes_are_removed_before_their_pods(self) -> None:
        objects = render({"nodes": 4}, cluster(5))
        self.assertEqual(hook_events(objects), "pre-upgrade,pre-rollback")
        host = variables(pod(objects))["FLEETLINE_ADVERTISE"]
        kept = ",".join(host.replace("$(POD)", f"hub-fleetline-{number}") for number in range(4))
        self.assertIn(f"--keep={kept}", main_container(pod(objects, "Job"))["args"])

    def test_other_upgrades_need_no_working_cluster(self) -> None:
        same, grown = render({}, cluster(3)), render({"nodes": 5}, cluster(3))
        self.assertEqual([hook_events(same), hook_events(grown)], ["pre-rollback"] * 2)
        self.assertEqual(pod(same), pod(grown), "scaling must not restart pods")

    def test_a_removed_node_can_tell_a_new_pod_from_a_restart(self) -> None:
        variable = {"name": "FLEETLINE_INSTANCE_ID", "valueFrom": {"fieldRef": {"fieldPath": "metadata.uid"}}}
        self.assertIn(variable, main_container(pod(render({})))["env"])

    def test_jobs_get_cpu_time_on_a_busy_machine(self) -> None:
        objects = render(BACKUP, cluster(5))
        for container in containers(pod(objects, "Job")) + containers(pod(objects, "CronJob")):
            self.assertIn("cpu", container["resources"]["requests"])

    def test_hook_modes(self) -> None:
        self.assertEqual(of_kind(render({}), "Job"), [])
        self.assertEqual(hook_events(render({"scaleDown": {"hook": "always"}})), "pre-upgrade")
        self.assertEqual(of_kind(render({"scaleDown": {"hook": "never"}}, cluster(5)), "Job"), [])

    def test_a_stopped_cluster_keeps_its_size(self) -> None:
        for values in {"nodes": 5, "stopped": True}, {"nodes": 0}:
            stopped = render(values, cluster(5))
            self.assertEqual(one(stopped, "StatefulSet")["spec"]["replicas"], 0)
            self.assertRaisesRegex(Refused, "nodes=5 first", render, {}, [KEY, *stopped])

    def test_a_rollback_to_a_stopped_revision_removes_later_nodes(self) -> None:
        running = render({}, cluster(3))
        for values in {"stopped": True}, {"nodes": 0}:
            stopped = render({**values, "scaleDown": {"hook": "always"}}, cluster(3))
            self.assertEqual(hook_events(stopped), "pre-rollback")
            self.assertEqual(pod(stopped, "Job"), pod(running, "Job"))


class Backups(unittest.TestCase):
    def test_the_restore_reads_what_the_schedule_writes(self) -> None:
        objects = render(RESTORE, cluster(0))
        place, key = containers(pod(objects, "CronJob"))[1]["args"][2:]
        self.assertEqual(main_container(pod(objects, "Job"))["args"], ["restore", place, key])
        for template in pod(objects, "CronJob"), pod(objects, "Job"):
            self.assertEqual(volume_at(template, place)["persistentVolumeClaim"]["claimName"], "backups")
            self.assertEqual(volume_at(template, key.removeprefix("--key="))["secret"]["secretName"], "backup-key")
            selector = of_kind(objects, "Service")[0]["spec"]["selector"]
            self.assertFalse(selector.items() <= template["metadata"]["labels"].items())
        claim = one(objects, "PersistentVolumeClaim")["metadata"]
        self.assertEqual(claim["name"], "data-hub-fleetline-0")
        self.assertEqual(claim["annotations"]["helm.sh/resource-policy"], "keep")
        self.assertEqual(one(objects, "StatefulSet")["spec"]["replicas"], 0)
        self.assertIs(one(objects, "CronJob")["spec"]["suspend"], True)

    def test_a_data_key_needs_a_backup_key(self) -> None:
        variable = {"name": "FLEETLINE_DATA_KEY", "valueFrom": {"secretKeyRef": {"name": "data", "key": "source"}}}
        for values in [
            {"dataKey": {"secret": "data"}},
            {"options": {"data-key": "env:KEY"}},
            {"extraEnv": [variable]},
            {"podSpec": {"containers": [{"name": "fleetline", "env": [variable]}]}},
        ]:
            self.assertRaisesRegex(Refused, "set backup.keySecret", render, {**values, "backup": KEYLESS})

    def test_the_values_can_say_how_backups_are_encrypted(self) -> None:
        for backup, flags in [
            ({"keySecret": "backup-key"}, ["--key=/run/secrets/backup-key/backup.key"]),
            ({"extraArgs": ["--key", "env:KEY"]}, ["--key", "env:KEY"]),
            ({"unencrypted": True, "extraArgs": ["--full"]}, ["--full", "--unencrypted"]),
            ({"unencrypted": True, "extraArgs": ["--unencrypted"]}, ["--unencrypted"]),
        ]:
            self.assertEqual(create_flags(render({"dataKey": {"secret": "data"}, "backup": KEYLESS | backup})), flags)
        both = {"backup": {**KEYLESS, "keySecret": "backup-key", "unencrypted": True}}
        self.assertRaisesRegex(Refused, "backup.unencrypted=false", render, both)

    def test_hubs_without_a_data_key_and_restores_need_no_backup_key(self) -> None:
        self.assertEqual(create_flags(render({"backup": KEYLESS})), [])
        for backup in {"claim": "backups"}, {**KEYLESS, "unencrypted": True}:
            objects = render({"dataKey": {"secret": "data"}, "backup": backup, "restore": {"enabled": True}})
            self.assertEqual(main_container(pod(objects, "Job"))["args"], ["restore", "/backups/hub"])

    def test_each_part_of_a_restore_has_a_job_and_a_volume(self) -> None:
        values = {**BACKUP, "nodes": 5, "restore": {"enabled": True, "parts": 3}}
        objects = render(values, cluster(0, (1,)))
        jobs = of_kind(objects, "Job")
        self.assertEqual(len({job["metadata"]["name"] for job in jobs}), 3)
        for number, job in enumerate(jobs):
            template = job["spec"]["template"]
            self.assertEqual(main_container(template)["args"][-1], f"--part={number + 1}/3")
            self.assertEqual(variables(template)["POD"], f"hub-fleetline-{number}")
            claim = volume_at(template, "/var/lib/fleetline")["persistentVolumeClaim"]["claimName"]
            self.assertEqual(claim, f"data-hub-fleetline-{number}")
        claims = [claim["metadata"]["name"] for claim in of_kind(objects, "PersistentVolumeClaim")]
        self.assertEqual(claims, ["data-hub-fleetline-0", "data-hub-fleetline-2"])
        self.assertRaisesRegex(Refused, "exist: data-hub-fleetline-3", render, values, cluster(0, (2, 3)))
        self.assertRaisesRegex(Refused, "needs pod 2", render, {**values, "nodes": 1}, cluster(0))
        ended = [{**job, "status": {"succeeded": int(job is not jobs[1])}} for job in jobs]
        self.assertRaisesRegex(Refused, "-2 has not succeeded", render, {}, [*cluster(0), *ended])

    def test_a_killed_part_runs_again_and_a_failed_part_does_not(self) -> None:
        for job in of_kind(render({**BACKUP, "restore": {"enabled": True, "parts": 3}}), "Job"):
            self.assertGreater(job["spec"]["backoffLimit"], 0)
            name = main_container(job["spec"]["template"])["name"]
            codes = {"containerName": name, "operator": "NotIn", "values": [137, 143]}
            self.assertEqual(job["spec"]["podFailurePolicy"]["rules"], [{"action": "FailJob", "onExitCodes": codes}])
        self.assertEqual(one(render({"recover": {"enabled": True}}), "Job")["spec"]["backoffLimit"], 0)

    def test_only_jobs_get_the_object_stores_credentials(self) -> None:
        objects = render({"backup": {"schedule": "@daily", "url": "s3://b/hub", "environmentFrom": ["s3"]}})
        self.assertIs(one(objects, "CronJob")["spec"]["suspend"], False)
        for container in containers(pod(objects, "CronJob"))[1:]:
            self.assertEqual(container["args"][2], "s3://b/hub")
            self.assertEqual(container["envFrom"], [{"secretRef": {"name": "s3"}}])
        self.assertNotIn("envFrom", main_container(pod(objects)))

    def test_unsafe_restores_and_recoveries_are_refused(self) -> None:
        self.assertRaisesRegex(Refused, "stopped=true", render, RESTORE, cluster(3))
        self.assertRaisesRegex(Refused, "exist: data-hub-fleetline-4", render, RESTORE, cluster(0, (0, 4)))
        self.assertRaisesRegex(Refused, "recover.pod", render, {"recover": {"enabled": True}}, cluster(0, (2,)))

    def test_nodes_start_only_after_a_successful_restore(self) -> None:
        job = one(render(RESTORE), "Job")
        self.assertRaisesRegex(Refused, "not succeeded", render, {}, [*cluster(0), {**job, "status": {"failed": 1}}])
        started = render({}, [*cluster(0), {**job, "status": {"succeeded": 1}}])
        self.assertEqual(one(started, "StatefulSet")["spec"]["replicas"], 3)

    def test_recovery_of_more_than_three_nodes_is_refused(self) -> None:
        values = {"nodes": 5, "recover": {"enabled": True}}
        for claims in (0,), (0, 4):
            self.assertRaisesRegex(Refused, "more than three nodes", render, values, cluster(0, claims))

    def test_recovery_uses_the_surviving_volume(self) -> None:
        job = pod(render({"recover": {"enabled": True, "pod": 2}}, cluster(0, (2,))), "Job")
        self.assertEqual(variables(job)["POD"], "hub-fleetline-2")
        volume = volume_at(job, "/var/lib/fleetline")
        self.assertEqual(volume["persistentVolumeClaim"]["claimName"], "data-hub-fleetline-2")

    def test_recovery_takes_more_flags(self) -> None:
        values = {"recover": {"enabled": True, "extraArgs": ["--config=a.toml"]}}
        job = pod(render(values, cluster(0, (0,))), "Job")
        self.assertEqual(main_container(job)["args"], ["recover", "--yes", "--config=a.toml"])

    def test_long_release_names(self) -> None:
        objects = render(RESTORE, release="r" * 53)
        for kind, limit in ("CronJob", 52), ("Job", 63):
            self.assertLessEqual(len(one(objects, kind)["metadata"]["name"]), limit)


class RealBinary(unittest.TestCase):
    """The binary must accept what the chart renders."""

    def setUp(self) -> None:
        self.binary = os.environ["FLEETLINE_BIN"]
        self.directory = Path(self.enterContext(tempfile.TemporaryDirectory()))

    def fleetline(self, arguments: list[str], env: dict[str, str]) -> str:
        done = subprocess.run([self.binary, *arguments], env=env, cwd=self.directory, capture_output=True, text=True)
        self.assertEqual(done.returncode, 0, f"{arguments}: {done.stderr}")
        return done.stdout

    def test_every_variable_is_an_option(self) -> None:
        found = variables(pod(render({**MOUNTS, "hub": {"configMap": "hub"}, "service": {"ports": {"https": 8443}}})))
        env = {name: value.replace("$(POD)", "hub-0") for name, value in found.items() if name.startswith("FLEETLINE_")}
        config = tomllib.loads(self.fleetline(["serve", "--print-config"], env))
        self.assertLessEqual({name.removeprefix("FLEETLINE_").lower() for name in env}, set(config))
        self.assertIs(config["ops_exposed"], True, "a default installation would log a warning")

    def start_node(self, env: dict[str, str]) -> None:
        flags = [f"--{name}-listen=off" for name in ("mqtt", "https", "amqp", "kafka")]
        flags += [f"--listen={env['FLEETLINE_SEEDS']}", "--peer-listen=127.0.0.1:0", "--ops-listen=127.0.0.1:0"]
        log = self.directory / "node.log"
        with log.open("w") as output:
            command = [self.binary, "serve", "--data=node", "--partitions=1", *flags]
            node = subprocess.Popen(command, env=env, cwd=self.directory, stdout=output, stderr=output)
        self.addCleanup(node.wait)
        self.addCleanup(node.kill)
        while "node is ready" not in log.read_text():
            with self.assertRaises(subprocess.TimeoutExpired, msg=log.read_text()):
                node.wait(0.1)

    def test_a_node_and_all_jobs_work_with_a_generated_key(self) -> None:
        objects = render({**BACKUP, "nodes": 1, "scaleDown": {"fewerReplicas": True}}, [])
        cluster_key = base64.b64decode(one(objects, "Secret")["data"]["cluster.key"])
        for name, content in ("cluster.key", cluster_key), ("backup.key", base64.b64encode(os.urandom(32))):
            (self.directory / name).write_bytes(content)
            (self.directory / name).chmod(0o440)
        with socket.socket(type=socket.SOCK_DGRAM) as probe:
            probe.bind(("127.0.0.1", 0))
            seed = f"127.0.0.1:{probe.getsockname()[1]}"
        env = {"FLEETLINE_SEEDS": seed, "FLEETLINE_CLUSTER_KEY": "cluster.key"}
        self.start_node(env)

        def local(argument: str) -> str:
            for mount in "/run/secrets/backup-key/", "/backups/", "/tmp/":
                argument = argument.replace(mount, "")
            return argument.replace("hub-fleetline-0.hub-fleetline-nodes.iot.svc", "127.0.0.1")

        context = local(variables(pod(objects, "Job"))["FLEETLINE_CONTEXT"])
        env |= {"FLEETLINE_CONTEXT": context, "FLEETLINE_DATA": "restored"}
        unencrypted = pod(render({"backup": {**KEYLESS, "unencrypted": True}}), "CronJob")
        for job in pod(objects, "Job"), pod(objects, "CronJob"), pod(render(RESTORE), "Job"), unencrypted:
            for container in containers(job):
                self.fleetline([local(argument) for argument in container["args"]], env)
        restored = json.loads((self.directory / "restored/node.json").read_text())
        self.assertRegex(restored["cluster"], "^fleetline-[0-9a-f]{16}$")


if __name__ == "__main__":
    unittest.main()
