"""Derives the credentials that a node checks from its configuration, and refuses exposed listeners without any."""

from __future__ import annotations

from collections.abc import Collection, Iterable

from quorate.common.security.required_credentials import ADMIN_LOGIN, CONSUL_ACL, certificate_on, listener_of
from quorate.node.config.address import NO_ADDRESS
from quorate.node.config.config import ConfigError, NodeConfig, listen_value, listener_conflicts
from quorate.node.config.reader import toml_value
from quorate.node.config.security import CREDENTIAL_SETTINGS, TLS_LISTENERS
from quorate.services.registry import SERVICES, listeners_of


def configured_credentials(config: NodeConfig) -> frozenset[str]:
    """Return the credentials for which a node has the settings, including optional ones."""
    names = {ADMIN_LOGIN} if config.has_admin_credentials() else set()
    for service in _services_of(config):
        names.update(config.service_configs[service].credentials())
        if (tls := config.tls_for(service)) is not None and tls.client_ca is not None:
            names.add(certificate_on(service))
    return frozenset(names)


def optional_credentials(config: NodeConfig) -> frozenset[str]:
    """Return the credentials that a node's configuration declares to be optional."""
    configured = configured_credentials(config)
    # A listener's name must not silently disable a credential that is added later.
    names = {name for name in CREDENTIAL_SETTINGS if config.is_optional(name) and name not in configured}
    names |= configured.intersection(config.optional_credentials)
    names |= configured.intersection(map(certificate_on, config.insecure))  # A plaintext client has no certificate.
    return frozenset(names - {ADMIN_LOGIN} if config.has_admin_credentials() else names)


def required_credentials(config: NodeConfig) -> frozenset[str]:
    """Return the credentials that a node requires even if its cluster does not."""
    return configured_credentials(config) - optional_credentials(config)


def optional_line(config: NodeConfig, name: str) -> str:
    """Return the line of the configuration file that also declares a listener or a credential to be optional."""
    return f"`optional_credentials = {toml_value([*config.optional_credentials, name])}`"


def _services_of(config: NodeConfig) -> Iterable[str]:
    """Return the services that a node serves or may serve later."""
    return config.services if config.is_data_node else SERVICES


def check_exposed_listeners(config: NodeConfig, source: str) -> None:
    """Raise ConfigError if other machines could use a listener without protection, and no setting says so."""
    problems = [problem for name in config.listeners() if (problem := _listener_exposure(config, name))]
    if problems:
        raise ConfigError(source, problems)


def _listener_exposure(config: NodeConfig, listener: str) -> str | None:
    if config.listen.is_loopback_only(listener) or listener in config.insecure:
        return None
    problem = _exposure_problem(config, listener)
    return problem and f"listen.{listener} = {toml_value(listen_value(config.listen.addresses(listener)))}: {problem}"


def _exposure_problem(config: NodeConfig, listener: str) -> str | None:
    """Return why it is unsafe to expose a listener to other machines, or None if it is protected."""
    insecure = f"insecure = {toml_value([*config.insecure, listener])} if you trust every machine that can connect"
    if listener not in TLS_LISTENERS:
        return f"other machines can connect, and this listener cannot use TLS. Set {insecure}"
    if config.tls_for(listener) is None:
        required_keys = "tls.cert, tls.key and tls.ca" if listener == "peer" else "tls.cert and tls.key"
        return (
            f"other machines can connect, and the traffic is not encrypted. Set {required_keys} (`quorate certs` "
            f"creates the files), or {insecure}"
        )
    # ACLs that allow requests by default admit anonymous clients.
    choices = [name for name in CREDENTIAL_SETTINGS if listener_of(name) == listener and name != CONSUL_ACL]
    if listener == "peer" or any(
        name in configured_credentials(config) or config.is_optional(name) for name in choices
    ):
        return None
    return (
        f"any client that connects would have full access, because TLS alone identifies no client. Add "
        f"{', or '.join(CREDENTIAL_SETTINGS[name] for name in choices)}. To admit anonymous clients, add "
        f"{optional_line(config, listener)} at the top of the file"
    )


def enable_problem(config: NodeConfig, service: str) -> str | None:
    """Return why the configuration does not allow the node to serve a service that is enabled later, or None."""
    if service in config.services:
        return None  # It is checked when the configuration is loaded.
    missing = config.service_configs[service].missing_settings()
    problems = "; ".join(f"{service}.{key} is not set: {hint}" for key, hint in missing.items())
    names = listeners_of([service])
    conflicts = listener_conflicts({name: config.listen.addresses(name) for name in names})
    return (
        problems
        or "; ".join(f'{key} = "{value}": {problem}' for key, value, problem in conflicts)
        or "; ".join(problem for name in names if (problem := _listener_exposure(config, name)))
        or None
    )


def listener_protections(config: NodeConfig, required: Collection[str] | None = None) -> dict[str, list[str]]:
    """Return what restricts access to each listener, so that `quorate status` can compare the nodes.

    The values are "loopback" (only this machine can connect), "tls" (plaintext is rejected), the peers' "certificate"
    and "secret", and the kinds of the `required` credentials, which default to those of the configuration.
    """
    result, required = {}, required_credentials(config) if required is None else required
    for name, address in config.listeners().items():
        if address == NO_ADDRESS:
            continue
        needs_tls = config.tls_for(name) is not None and name not in config.insecure
        applies = {"loopback": config.listen.is_loopback_only(name), "tls": needs_tls}
        if name == "peer":
            applies |= {"certificate": needs_tls, "secret": config.secret_file is not None}
        kinds = sorted(each.partition(".")[2] for each in required if listener_of(each) == name)
        result[name] = [protection for protection, is_set in applies.items() if is_set] + kinds
    return result
