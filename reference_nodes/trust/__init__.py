"""Node identity and trust: keys, certificates and the cluster's certificate authority (CA, or "authority").

May import ``local`` and what that imports.
"""

from reference_nodes.trust.authority import Cluster, init_cluster, issue, load_cluster
from reference_nodes.trust.certificates import (
    BadIdentity,
    Expired,
    NoCluster,
    NoIdentity,
    NotYetValid,
    PrivateKey,
    TrustError,
    UnsupportedKey,
    certificate_file,
    certificate_node_id,
    check_validity,
    cluster_id_of,
    key_file,
    load_certificate,
    load_key,
    utc_now,
)
from reference_nodes.trust.identity import (
    NODE_FILES,
    RENEW_BEFORE,
    NodeIdentity,
    begin,
    create_identity,
    load_identity,
    new_key,
    read_identity,
    renew_identity,
    save_identity,
)

__all__ = [
    "NODE_FILES",
    "RENEW_BEFORE",
    "BadIdentity",
    "Cluster",
    "Expired",
    "NoCluster",
    "NoIdentity",
    "NodeIdentity",
    "NotYetValid",
    "PrivateKey",
    "TrustError",
    "UnsupportedKey",
    "begin",
    "certificate_file",
    "certificate_node_id",
    "check_validity",
    "cluster_id_of",
    "create_identity",
    "init_cluster",
    "issue",
    "key_file",
    "load_certificate",
    "load_cluster",
    "load_identity",
    "load_key",
    "new_key",
    "read_identity",
    "renew_identity",
    "save_identity",
    "utc_now",
]
