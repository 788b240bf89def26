"""Writes the Helm chart's values.schema.json: `python -m scripts.chart_schema`.

The schema of `settings` comes from the node's configuration classes, so that Helm refuses a bad setting before it
restarts a pod. Comparisons between values are in the chart's templates/checks.yaml.
"""

from __future__ import annotations

import json
from dataclasses import Field
from pathlib import Path
from typing import Any, Final, TypeAlias

from quorate.node.config.config import MAX_CORE_NODES, MAX_MEMBERS
from quorate.node.config.shared_settings import declared_settings, is_listed
from quorate.node.config.variables import variable_for
from quorate.services.registry import SERVICES

Schema: TypeAlias = dict[str, Any]

SCHEMA_FILE: Final = Path(__file__).parents[1] / "deploy" / "helm" / "quorate" / "values.schema.json"

MAX_GENERATION: Final = 999_999
"""Helm prints larger numbers with an exponent."""
MANAGED_SETTINGS: Final = (
    *("cluster", "node", "role", "data", "members", "join", "services", "listen.peer", "listen.admin", "objects.code"),
    *("tls.cert", "tls.key", "tls.ca", "tls.client_ca", "tls.crl"),
    *("backup.destination", "backup.interval_s", "backup.keep", "backup.s3_endpoint"),
    *("consul.acl_enabled", "consul.acl_management_token_file"),
)
"""The chart derives these from other values."""
UNSHARED_SETTINGS: Final = (
    *("name", "placement.host", "placement.zone", "consul.node_name"),
    *("admin.operator_token_file", "insecure", "tls"),
)
"""These differ between pods or roles, so they belong in `extraEnv`."""
OPERATOR_VARIABLES: Final = ("QUORATE_ADMIN_OPERATOR_TOKEN_FILE", "QUORATE_ADMIN_TOKEN", "QUORATE_ADMIN_TOKEN_FILE")


def text(pattern: str) -> Schema:
    return {"type": "string", "pattern": f"^({pattern})$"}


def integer(low: int, high: int) -> Schema:
    return {"type": "integer", "minimum": low, "maximum": high}


def choice(*values: object) -> Schema:
    return {"enum": list(values)}


def list_of(item: Schema) -> Schema:
    return {"type": "array", "items": item}


def map_of(value: Schema, key_pattern: str = ".+") -> Schema:
    return {"type": "object", "propertyNames": text(key_pattern), "additionalProperties": value}


def optional_keys(**properties: Schema) -> Schema:
    return {"type": "object", "additionalProperties": False, "properties": properties}


def section(**properties: Schema) -> Schema:
    """Describe a section of values.yaml. Helm deletes a key that is set to null, which must not turn off TLS."""
    removable = ("global", "nodeSelector", "resources", "podSecurityContext", "securityContext")
    return optional_keys(**properties) | {"required": [key for key in properties if key not in removable]}


def at(path: str, schema: Schema) -> Schema:
    """Apply a schema to the value with a dotted path."""
    for key in reversed(path.split(".")):
        schema = {"properties": {key: schema}}
    return schema


BOOLEAN: Final = {"type": "boolean"}
STRING: Final = {"type": "string"}
OBJECT: Final = {"type": "object"}
"""A structure of Kubernetes, which the API server validates."""
DNS_LABEL: Final = "[a-z0-9]([a-z0-9-]{0,61}[a-z0-9])?"
DNS_NAME: Final = "[a-z0-9]([a-z0-9.-]{0,251}[a-z0-9])?"
OPTIONAL_NAME: Final = text(f"|{DNS_NAME}")
LABELS: Final = map_of(text("|[A-Za-z0-9]([A-Za-z0-9._-]{0,61}[A-Za-z0-9])?"))
DURATION: Final = text("([0-9]+[hms])+")
SECRET_KEY: Final = section(secret=OPTIONAL_NAME, key=text("[A-Za-z0-9._-]+"))
SERVICE: Final = section(
    type=choice("ClusterIP", "NodePort", "LoadBalancer"),
    annotations=map_of(STRING),
    dnsNames=list_of(text(DNS_NAME)),
    objectsDnsNames=list_of(text(DNS_NAME)),
)


def setting_schema(setting: Field[Any]) -> Schema:
    declared = setting.metadata
    if "low" in declared:
        return integer(declared["low"], declared["high"])
    if "is_table" in declared:
        return map_of({"type": "integer", "minimum": 0})
    if isinstance(setting.default, bool):
        return BOOLEAN
    if "choices" in declared:
        item = choice(*declared["choices"])
    else:
        item = text(declared["pattern"]) if "pattern" in declared else STRING
    return list_of(item) if isinstance(setting.default, tuple) else item


def settings_schema() -> Schema:
    schema = optional_keys()
    for key, (setting, _) in declared_settings().items():
        if not is_listed(key, (*MANAGED_SETTINGS, *UNSHARED_SETTINGS)) and not setting.metadata.get("is_secret"):
            prefix, _, name = key.rpartition(".")
            parent = schema["properties"].setdefault(prefix, optional_keys()) if prefix else schema
            parent["properties"][name] = setting_schema(setting)
    return schema


def pod_values(*refused_variables: str) -> dict[str, Schema]:
    quantities = map_of(text(r"[0-9]+(\.[0-9]+)?([mkMGT]|[KMGT]i)?") | {"type": ["string", "number"], "minimum": 0})
    name = STRING | {"not": choice(*map(variable_for, MANAGED_SETTINGS), *refused_variables)}
    return {
        "resources": optional_keys(requests=quantities, limits=quantities),
        "podLabels": LABELS,
        "podAnnotations": map_of(STRING),
        "nodeSelector": LABELS,
        "nodeAffinity": OBJECT,
        "tolerations": list_of(OBJECT),
        "priorityClassName": OPTIONAL_NAME,
        "extraEnv": list_of(optional_keys(name=name, value=STRING, valueFrom=OBJECT) | {"required": ["name"]}),
        "extraEnvFrom": list_of(optional_keys(prefix=STRING, configMapRef=OBJECT, secretRef=OBJECT)),
        "extraVolumes": list_of(OBJECT | {"required": ["name"]}),
        "extraVolumeMounts": list_of(OBJECT | {"required": ["name", "mountPath"]}),
    }


def node_values(*refused_variables: str) -> dict[str, Schema]:
    return pod_values(*refused_variables) | {
        "storage": section(size=text(r"[1-9][0-9]*(\.[0-9]+)?[MGT]i?"), className=OPTIONAL_NAME),
        "updateStrategy": choice("RollingUpdate", "OnDelete"),
        "serviceAccountAnnotations": map_of(STRING),
    }


def combinations() -> list[Schema]:
    """Return the rules for values that depend on each other."""

    def enabled(path: str) -> Schema:
        return at(f"{path}.enabled", {"const": True})

    def given(path: str) -> Schema:
        return at(path, {"minLength": 1})

    def serves(service: str) -> Schema:
        return at("services", {"contains": {"const": service}})

    claim, bucket = given("backup.existingClaim"), given("backup.s3.url")
    rules = [
        (serves("objects"), [given("objects.code")]),
        (given("objects.code"), [serves("objects")]),
        (given("tokens.objects.secret"), [serves("objects")]),
        # Prometheus and the commands in a pod identify themselves with certificates.
        ({"anyOf": [given("tokens.operators.secret"), given("tokens.observers.secret")]}, [enabled("tls")]),
        # Without TLS, a data pod could act as a core node or as an operator.
        (enabled("dataNodes"), [serves("objects"), enabled("tls")]),
        # An agent forwards its callers' requests with its own certificate, so only ACLs can tell the callers apart.
        (enabled("agents"), [serves("consul"), enabled("tls"), enabled("consul.acl")]),
        (enabled("tls.certManager"), [enabled("tls"), given("tls.certManager.issuerRef.name")]),
        (enabled("backup"), [{"anyOf": [claim, bucket]}]),
        (claim, [at("backup.s3.url", {"const": ""})]),
        ({"anyOf": [claim, bucket]}, [enabled("backup")]),
        ({"anyOf": [given("backup.s3.endpoint"), given("backup.s3.secret")]}, [bucket]),
        (at("settings", {"required": ["backup"]}), [enabled("backup")]),
        # The other nodes start with empty directories, and must join the restored node.
        (enabled("maintenance"), [at("bootstrap", {"const": False})]),
        (at("generation", {"minimum": 1}), [at("bootstrap", {"const": False})]),
        (at("service.type", choice("NodePort", "LoadBalancer")), [enabled("tls")]),
    ]
    return [{"if": condition, "then": {"allOf": requirements}} for condition, requirements in rules]


def values_schema() -> Schema:
    settings = {key: setting_schema(setting) for key, (setting, _) in declared_settings().items()}
    peers = list_of(optional_keys(namespaceSelector=OBJECT, podSelector=OBJECT, ipBlock=OBJECT) | {"minProperties": 1})
    return section(
        **{"global": OBJECT},  # Helm passes this to every subchart.
        enabled=BOOLEAN,
        fullnameOverride=text("|[a-z]([a-z0-9-]{0,45}[a-z0-9])?"),
        cluster=settings["cluster"],
        clusterDomain=text(DNS_NAME),
        ipFamily=choice("IPv4", "IPv6"),
        bootstrap=BOOLEAN,
        generation=integer(0, MAX_GENERATION),
        abandonedGenerations=list_of(integer(1, MAX_GENERATION)),
        removedMembers=list_of(integer(0, 100 + MAX_MEMBERS)),
        image=section(
            repository=text("([A-Za-z0-9.-]+(:[0-9]+)?/)?[a-z0-9._/-]+"),
            tag=text("|[A-Za-z0-9_][A-Za-z0-9._-]{0,127}"),
            digest=text("|sha256:[0-9a-f]{64}"),
            pullPolicy=choice("Always", "IfNotPresent", "Never"),
        ),
        imagePullSecrets=list_of(section(name=text(DNS_NAME))),
        services=list_of(choice(*SERVICES)) | {"minItems": 1, "uniqueItems": True},
        settings=settings_schema(),
        objects=section(code=STRING, files=map_of(STRING, r"[A-Za-z0-9_-]+\.py")),
        tokens=section(objects=SECRET_KEY, operators=SECRET_KEY, observers=SECRET_KEY),
        consul=section(acl=section(enabled=BOOLEAN, secret=OPTIONAL_NAME)),
        tls=section(
            enabled=BOOLEAN,
            clientAuth=BOOLEAN,
            caSecret=OPTIONAL_NAME,
            crl=BOOLEAN,
            coreSecret=OPTIONAL_NAME,
            dataSecret=OPTIONAL_NAME,
            certManager=section(
                enabled=BOOLEAN,
                issuerRef=section(name=OPTIONAL_NAME, kind=text("[A-Za-z0-9]+"), group=text(DNS_NAME)),
                duration=DURATION,
                renewBefore=DURATION,
                maxDataNodes=integer(1, MAX_MEMBERS - 1),
            ),
        ),
        podAntiAffinity=choice("required", "preferred", "none"),
        zones=section(enabled=BOOLEAN, topologyKey=text("[A-Za-z0-9._/-]+")),
        core=section(replicas=choice(*range(1, MAX_CORE_NODES + 1, 2)), **node_values()),
        dataNodes=section(
            enabled=BOOLEAN,
            replicas=integer(1, MAX_MEMBERS - 1),
            drainTimeoutSeconds=integer(30, 7 * 86_400),
            **node_values(*OPERATOR_VARIABLES),
        ),
        agents=section(
            enabled=BOOLEAN,
            namespace=text(f"|{DNS_LABEL}"),
            secret=OPTIONAL_NAME,
            nodeNamePrefix=text("[A-Za-z0-9-]*"),
            hostPath=text("/.+"),
            files=map_of(STRING, r"[A-Za-z0-9._-]+\.(hcl|json)"),
            **pod_values(),
        ),
        backup=section(
            enabled=BOOLEAN,
            intervalSeconds=settings["backup.interval_s"],
            keep=settings["backup.keep"],
            existingClaim=OPTIONAL_NAME,
            s3=section(
                url=text("|s3://[A-Za-z0-9._-]+(/[^/]+)*/*"), endpoint=text("|https?://[^@]+"), secret=OPTIONAL_NAME
            ),
        ),
        maintenance=section(enabled=BOOLEAN, node=integer(0, MAX_CORE_NODES - 1)),
        monitoring=section(
            podMonitor=section(enabled=BOOLEAN, labels=LABELS, interval=DURATION, secret=OPTIONAL_NAME),
            rules=section(enabled=BOOLEAN, labels=LABELS),
            dashboard=section(enabled=BOOLEAN, labels=LABELS),
        ),
        service=SERVICE,
        networkPolicy=section(enabled=BOOLEAN, clients=peers, admin=peers, agentClients=peers),
        podDisruptionBudget=section(enabled=BOOLEAN),
        readinessDelaySeconds=integer(0, 3600),
        commonLabels=LABELS,
        podSecurityContext=OBJECT,
        securityContext=OBJECT,
    )


def render_schema() -> str:
    header = {"$schema": "http://json-schema.org/draft-07/schema#", "$comment": "Generated by scripts/chart_schema.py."}
    return json.dumps(header | values_schema() | {"allOf": combinations()}, indent=2) + "\n"


if __name__ == "__main__":
    SCHEMA_FILE.write_text(render_schema(), encoding="utf-8")
