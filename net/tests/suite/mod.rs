//! Test cases shared by all transports. QUIC-specific behavior has its own tests.
#![allow(unreachable_pub, clippy::unwrap_used)]

pub mod access;
pub mod connections;
pub mod intruder;
pub mod members;
pub mod versions;

/// Generates a `#[test]` for each case. `$run` supplies the transport under test.
macro_rules! cases {
    ($run:path) => {
        $crate::suite::cases! { @ $run,
            access:
                each_role_can_send_only_allowed_kinds,
                call_rate_limit_is_per_node_and_kind,
                invalid_certificates_are_rejected,
                caller_without_certificate_can_only_join,
                join_requires_manager_with_pinned_root,
                worker_cannot_serve_requests_meant_for_managers,
                demoted_manager_is_not_trusted,
                dial_fails_if_certificate_names_another_node,
                removed_node_is_disconnected_and_rejected,
                certificate_renewal_keeps_streams_open,
                ca_rotation_keeps_streams_and_disconnects_old_root_peers,
                old_connection_closes_after_renewal_and_last_stream,
                caller_reconnects_quickly_after_peer_crash_and_restart,
                promoted_node_can_send_manager_messages,
                renewed_certificate_is_used_for_new_calls,
                node_that_left_cannot_open_session,
                connection_is_rejected_if_node_id_changes_before_hello,
                call_to_unresponsive_address_times_out,
                oversized_response_from_a_worker_is_rejected,
                large_message_passes_and_oversized_one_is_rejected,
                banned_node_cannot_reconnect_after_disconnect;
            connections:
                both_ends_see_peer_identity,
                stream_delivers_data_in_order_then_eof,
                dropping_sender_finishes_only_its_direction,
                write_after_finish_fails,
                read_and_accept_are_cancel_safe,
                write_blocks_until_peer_reads,
                write_fails_after_reader_is_dropped,
                streams_are_accepted_in_open_order,
                open_blocks_at_stream_limit,
                peer_receives_close_code_and_reason,
                data_received_before_close_stays_readable,
                connection_closes_when_last_handle_is_dropped,
                received_packet_counter_increases_on_both_ends,
                cancelled_dial_leaves_no_connection,
                server_without_certificate_accepts_no_connections,
                closed_transport_notifies_peers_and_rejects_dials,
                dead_peer_is_detected;
            members:
                gossip_spreads_joins_role_changes_and_failures,
                gossip_continues_after_a_probe,
                restarted_member_rejoins_with_new_incarnation,
                member_of_another_cluster_is_ignored;
            versions:
                caller_of_unsupported_version_is_rejected_with_the_reason,
                server_of_unsupported_version_is_rejected,
                calls_use_the_format_of_the_older_node
        }
    };
    (@ $run:path, $($module:ident: $($case:ident),+);+) => {
        $($(
            #[test]
            fn $case() {
                $run($crate::suite::$module::$case);
            }
        )+)+
    };
}
pub(crate) use cases;
