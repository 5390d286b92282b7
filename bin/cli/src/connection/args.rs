//! The flags that select a node and the credentials.

use std::path::PathBuf;

use clap::Parser;

use crate::host::HostList;

/// Options for connecting to a node's API.
#[derive(Clone, Debug, Default, Parser)]
pub struct ConnectionArgs {
    /// Node API to connect to: unix:///PATH, ssh://[USER@]HOST[:PORT][/SOCKET], tcp://HOST:PORT (TLS) or
    /// http://HOST:PORT (tunnel). Separate several managers with commas [default: SHOAL_HOST,
    /// SHOAL_CONTEXT, Docker's host or context, unix:///run/shoal/shoal.sock, or your `shoal demo up` cluster].
    #[arg(long, short = 'H', global = true, help_heading = "Connection", value_name = "URL")]
    pub host: Option<HostList>,
    /// Docker context to connect to, a file from `shoal user create`, or "default" for the local node.
    #[arg(long, global = true, help_heading = "Connection", value_name = "NAME|FILE")]
    pub context: Option<String>,
    /// CA certificate for verifying the node (tcp:// only).
    #[arg(
        long,
        global = true,
        help_heading = "Connection",
        env = "SHOAL_TLS_CA",
        value_name = "FILE",
        hide_short_help = true
    )]
    pub tls_ca: Option<PathBuf>,
    /// TLS client certificate (tcp:// only). To use a token instead, set SHOAL_TOKEN.
    #[arg(
        long,
        global = true,
        help_heading = "Connection",
        env = "SHOAL_TLS_CERT",
        value_name = "FILE",
        hide_short_help = true
    )]
    pub tls_cert: Option<PathBuf>,
    /// TLS client key (tcp:// only).
    #[arg(
        long,
        global = true,
        help_heading = "Connection",
        env = "SHOAL_TLS_KEY",
        value_name = "FILE",
        hide_short_help = true
    )]
    pub tls_key: Option<PathBuf>,
}
