import datetime

from google.protobuf import duration_pb2 as _duration_pb2
from google.protobuf.internal import containers as _containers
from google.protobuf.internal import enum_type_wrapper as _enum_type_wrapper
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Iterable as _Iterable, Mapping as _Mapping
from typing import ClassVar as _ClassVar, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class NodeRole(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    NODE_ROLE_UNSPECIFIED: _ClassVar[NodeRole]
    NODE_ROLE_LEADER: _ClassVar[NodeRole]
    NODE_ROLE_FOLLOWER: _ClassVar[NodeRole]
    NODE_ROLE_LEARNER: _ClassVar[NodeRole]
NODE_ROLE_UNSPECIFIED: NodeRole
NODE_ROLE_LEADER: NodeRole
NODE_ROLE_FOLLOWER: NodeRole
NODE_ROLE_LEARNER: NodeRole

class TransferLeaderRequest(_message.Message):
    __slots__ = ("node_id",)
    NODE_ID_FIELD_NUMBER: _ClassVar[int]
    node_id: int
    def __init__(self, node_id: _Optional[int] = ...) -> None: ...

class TransferLeaderResponse(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class RemoveNodeRequest(_message.Message):
    __slots__ = ("node_id",)
    NODE_ID_FIELD_NUMBER: _ClassVar[int]
    node_id: int
    def __init__(self, node_id: _Optional[int] = ...) -> None: ...

class RemoveNodeResponse(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class RotateCaRequest(_message.Message):
    __slots__ = ("finish",)
    FINISH_FIELD_NUMBER: _ClassVar[int]
    finish: bool
    def __init__(self, finish: _Optional[bool] = ...) -> None: ...

class RotateCaResponse(_message.Message):
    __slots__ = ("ca",)
    CA_FIELD_NUMBER: _ClassVar[int]
    ca: str
    def __init__(self, ca: _Optional[str] = ...) -> None: ...

class FinalizeUpgradeRequest(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class FinalizeUpgradeResponse(_message.Message):
    __slots__ = ("cluster_version",)
    CLUSTER_VERSION_FIELD_NUMBER: _ClassVar[int]
    cluster_version: int
    def __init__(self, cluster_version: _Optional[int] = ...) -> None: ...

class GetClusterRequest(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class GetClusterResponse(_message.Message):
    __slots__ = ("nodes", "commit_index", "disk_stalled", "ca_rotation_in_progress", "cluster_version", "max_cluster_version", "pending_upgrade", "rollback_window", "inconsistency", "tolerated_failures", "tolerance")
    NODES_FIELD_NUMBER: _ClassVar[int]
    COMMIT_INDEX_FIELD_NUMBER: _ClassVar[int]
    DISK_STALLED_FIELD_NUMBER: _ClassVar[int]
    CA_ROTATION_IN_PROGRESS_FIELD_NUMBER: _ClassVar[int]
    CLUSTER_VERSION_FIELD_NUMBER: _ClassVar[int]
    MAX_CLUSTER_VERSION_FIELD_NUMBER: _ClassVar[int]
    PENDING_UPGRADE_FIELD_NUMBER: _ClassVar[int]
    ROLLBACK_WINDOW_FIELD_NUMBER: _ClassVar[int]
    INCONSISTENCY_FIELD_NUMBER: _ClassVar[int]
    TOLERATED_FAILURES_FIELD_NUMBER: _ClassVar[int]
    TOLERANCE_FIELD_NUMBER: _ClassVar[int]
    nodes: _containers.RepeatedCompositeFieldContainer[ClusterNode]
    commit_index: int
    disk_stalled: bool
    ca_rotation_in_progress: bool
    cluster_version: int
    max_cluster_version: int
    pending_upgrade: str
    rollback_window: _duration_pb2.Duration
    inconsistency: str
    tolerated_failures: int
    tolerance: str
    def __init__(self, nodes: _Optional[_Iterable[_Union[ClusterNode, _Mapping]]] = ..., commit_index: _Optional[int] = ..., disk_stalled: _Optional[bool] = ..., ca_rotation_in_progress: _Optional[bool] = ..., cluster_version: _Optional[int] = ..., max_cluster_version: _Optional[int] = ..., pending_upgrade: _Optional[str] = ..., rollback_window: _Optional[_Union[datetime.timedelta, _duration_pb2.Duration, _Mapping]] = ..., inconsistency: _Optional[str] = ..., tolerated_failures: _Optional[int] = ..., tolerance: _Optional[str] = ...) -> None: ...

class ClusterNode(_message.Message):
    __slots__ = ("id", "address", "role", "reachable", "match_index", "disk_free_bytes", "disk_low", "disk_stalled", "catching_up", "version", "clock_offset", "memory_low", "peers_unset", "max_cluster_version", "verified_index", "inconsistent", "unverified", "old_copy_address")
    ID_FIELD_NUMBER: _ClassVar[int]
    ADDRESS_FIELD_NUMBER: _ClassVar[int]
    ROLE_FIELD_NUMBER: _ClassVar[int]
    REACHABLE_FIELD_NUMBER: _ClassVar[int]
    MATCH_INDEX_FIELD_NUMBER: _ClassVar[int]
    DISK_FREE_BYTES_FIELD_NUMBER: _ClassVar[int]
    DISK_LOW_FIELD_NUMBER: _ClassVar[int]
    DISK_STALLED_FIELD_NUMBER: _ClassVar[int]
    CATCHING_UP_FIELD_NUMBER: _ClassVar[int]
    VERSION_FIELD_NUMBER: _ClassVar[int]
    CLOCK_OFFSET_FIELD_NUMBER: _ClassVar[int]
    MEMORY_LOW_FIELD_NUMBER: _ClassVar[int]
    PEERS_UNSET_FIELD_NUMBER: _ClassVar[int]
    MAX_CLUSTER_VERSION_FIELD_NUMBER: _ClassVar[int]
    VERIFIED_INDEX_FIELD_NUMBER: _ClassVar[int]
    INCONSISTENT_FIELD_NUMBER: _ClassVar[int]
    UNVERIFIED_FIELD_NUMBER: _ClassVar[int]
    OLD_COPY_ADDRESS_FIELD_NUMBER: _ClassVar[int]
    id: int
    address: str
    role: NodeRole
    reachable: bool
    match_index: int
    disk_free_bytes: int
    disk_low: bool
    disk_stalled: bool
    catching_up: bool
    version: str
    clock_offset: _duration_pb2.Duration
    memory_low: bool
    peers_unset: bool
    max_cluster_version: int
    verified_index: int
    inconsistent: bool
    unverified: bool
    old_copy_address: str
    def __init__(self, id: _Optional[int] = ..., address: _Optional[str] = ..., role: _Optional[_Union[NodeRole, str]] = ..., reachable: _Optional[bool] = ..., match_index: _Optional[int] = ..., disk_free_bytes: _Optional[int] = ..., disk_low: _Optional[bool] = ..., disk_stalled: _Optional[bool] = ..., catching_up: _Optional[bool] = ..., version: _Optional[str] = ..., clock_offset: _Optional[_Union[datetime.timedelta, _duration_pb2.Duration, _Mapping]] = ..., memory_low: _Optional[bool] = ..., peers_unset: _Optional[bool] = ..., max_cluster_version: _Optional[int] = ..., verified_index: _Optional[int] = ..., inconsistent: _Optional[bool] = ..., unverified: _Optional[bool] = ..., old_copy_address: _Optional[str] = ...) -> None: ...
