//! Volumes, their pins, and their moves.

use super::{Failure, INVALID, NOT_A_MANAGER, failure};
use crate::Empty;
use crate::v1::operation::operations;
use crate::v1::{
    Archive, CancelMovesResponse, Created, Departure, DepartureRequest, MoveRequest, MoveResponse, NodeData,
    PendingReplica, PinRequest, PinResponse, UnpinResponse, Volume, VolumeMove, VolumeRemovalPlan,
    VolumeRemovalRequest,
};

const NO_VOLUME: Failure = failure(404, "The volume does not exist.");
const NOT_REMOVABLE: Failure =
    failure(409, "The volume is in use, has changed, or has data that cannot be deleted.");

operations! {
    const VOLUMES;

    /// List the named volumes of all nodes.
    ListVolumes: Get "/volumes" {
        access: View,
        response: Vec<Volume>,
        errors: [NOT_A_MANAGER],
    }

    /// List the data that the removal of a volume, or of a stack's volumes, would delete.
    PlanVolumeRemoval: Get "/volume-removal" {
        access: Administer,
        query: {
            /// The volume's name.
            volume: Option<String>,
            /// Selects only this node's copy of the volume.
            node: Option<String>,
            /// Selects the volumes of this stack instead, as if its services were removed.
            stack: Option<String>,
        },
        response: VolumeRemovalPlan,
        errors: [INVALID, NO_VOLUME, NOT_REMOVABLE, NOT_A_MANAGER],
    }

    /// Delete a volume and its replicas on all nodes. Its backups stay.
    RemoveVolume: Post "/volumes/{name}/remove" {
        access: Administer,
        path: {
            /// The volume's name.
            name,
        },
        request: VolumeRemovalRequest,
        response: Empty,
        errors: [INVALID, NO_VOLUME, NOT_REMOVABLE, NOT_A_MANAGER],
    }

    /// List the data that only certain nodes have, and how to save it.
    ListNodeData: Get "/node-data" {
        access: Administer,
        query: {
            /// The IDs or names of the nodes, separated by commas.
            nodes: Option<String>,
        },
        response: Vec<NodeData>,
        errors: [INVALID, failure(404, "A node does not exist."), NOT_A_MANAGER],
    }

    /// List the procedures that take nodes out of service, the oldest first.
    ListDepartures: Get "/departures" {
        access: Administer,
        response: Vec<Departure>,
        errors: [NOT_A_MANAGER],
    }

    /// Have the leader take nodes out of service.
    StartDeparture: Post "/departures" {
        access: Administer,
        request: DepartureRequest,
        response: Departure,
        errors: [INVALID, failure(404, "A node does not exist."), NOT_A_MANAGER],
    }

    /// Delete the record of a departure, if it exists. One that is running takes no further step.
    RemoveDeparture: Delete "/departures/{id}" {
        access: Administer,
        path: {
            /// The departure's ID.
            id,
        },
        response: Empty,
        errors: [NOT_A_MANAGER],
    }

    /// List the replicas that volumes are waiting for.
    ListPendingReplicas: Get "/pending-replicas" {
        access: Administer,
        response: Vec<PendingReplica>,
        errors: [NOT_A_MANAGER],
    }

    /// Inspect a volume.
    InspectVolume: Get "/volumes/{name}" {
        access: View,
        path: {
            /// The volume's name.
            name,
        },
        response: Volume,
        errors: [NO_VOLUME, NOT_A_MANAGER],
    }

    /// Pin a volume to a node, without copying data.
    PinVolume: Post "/volumes/{name}/pin" {
        access: Administer,
        path: {
            /// The volume's name.
            name,
        },
        request: PinRequest,
        response: PinResponse,
        errors: [
            INVALID,
            failure(404, "The volume or the node does not exist."),
            failure(409, "The volume cannot be pinned, for example because the node has no copy."),
            NOT_A_MANAGER,
        ],
    }

    /// Remove a volume's pins, without deleting data.
    UnpinVolume: Post "/volumes/{name}/unpin" {
        access: Administer,
        path: {
            /// The volume's name.
            name,
        },
        response: UnpinResponse,
        errors: [NO_VOLUME, failure(409, "A task uses the volume."), NOT_A_MANAGER],
    }

    /// List the unfinished and recent volume moves, oldest first.
    ListVolumeMoves: Get "/volume-moves" {
        access: View,
        response: Vec<VolumeMove>,
        errors: [NOT_A_MANAGER],
    }

    /// Start moving volumes and their tasks to another node.
    MoveVolumes: Post "/volume-moves" {
        access: Administer,
        request: MoveRequest,
        response: MoveResponse,
        errors: [
            INVALID,
            failure(404, "The volume, the service or a node does not exist."),
            failure(409, "A volume cannot be moved, for example because the target already has it."),
            NOT_A_MANAGER,
        ],
    }

    /// Cancel the moves of a volume or a service.
    CancelVolumeMoves: Post "/volumes/{name}/cancel" {
        access: Administer,
        path: {
            /// The volume's name.
            name,
        },
        query: {
            /// Discard the writes on the target.
            force: bool,
        },
        response: CancelMovesResponse,
        errors: [failure(409, "No move can be cancelled, or writes would be lost."), NOT_A_MANAGER],
    }

    /// Download a volume's data as a tar archive.
    ExportVolume: Get "/volumes/{name}/archive" {
        access: Confidential,
        path: {
            /// The volume's name.
            name,
        },
        query: {
            /// Name or ID of the node whose copy is exported.
            node: Option<String>,
            /// Allow a volume that a container is using.
            live: bool,
        },
        response: Archive,
        errors: [
            failure(404, "The volume or the node does not exist."),
            failure(409, "The volume is in use, or is on several nodes."),
            failure(503, "The node that has the volume is unavailable."),
        ],
    }

    /// Create a volume on this node from a tar archive.
    ImportVolume: Put "/volumes/{name}/archive" {
        access: Administer,
        path: {
            /// The volume's name.
            name,
        },
        upload: Archive,
        response: Created,
        errors: [
            failure(400, "The name or the archive is invalid."),
            failure(409, "The volume already exists."),
            failure(503, "The node is in no cluster, or its engine is unavailable."),
        ],
    }

    /// Create a volume of a stack from a tar archive, on a node that suits its services.
    ImportStackVolume: Put "/stacks/{name}/volumes/{volume}" {
        access: Deploy,
        path: {
            /// The stack's name.
            name,
            /// The volume's name, which starts with that of the stack and an underscore.
            volume,
        },
        query: {
            /// The volumes that must be on the same node, one on each line.
            beside: Option<String>,
            /// The placement constraints of the services, one on each line.
            constraints: Option<String>,
        },
        upload: Archive,
        response: Created,
        errors: [
            failure(400, "The name, a constraint or the archive is invalid."),
            failure(403, "The volume belongs to another tenant, or exceeds the quota."),
            failure(409, "The volume already exists, or no node is suitable."),
            NOT_A_MANAGER,
        ],
    }
}
