//! Types for the connections between services, and for the paths of requests.

use super::responses;

responses! {
    /// The connections that are open, or were attempted within about two minutes.
    pub struct Connections {
        /// Sorted by client, server and port.
        pub connections: Vec<Connection>,
        /// Describes the nodes and services whose connections may be missing.
        pub warnings: Vec<String>,
    }

    /// The connections from one client to one port of a server.
    pub struct Connection {
        /// Who connects.
        pub client: ConnectionEnd,
        /// Who is connected to.
        pub server: ConnectionEnd,
        /// The server's port.
        pub port: u16,
        /// `tcp`, `udp`, or `http` for a route.
        pub protocol: String,
        /// The number of open connections. It is not counted for routes and published ports.
        pub open: u64,
        /// The number of connections that have ended. For a route, the recent responses below status 500.
        pub completed: u64,
        /// The number of attempts that have failed. For a route, the other recent responses.
        pub failed: u64,
        /// `refused`, `no response`, `server errors` or `no tasks`. Empty if nothing fails.
        pub error: String,
    }

    /// The client or the server of a connection.
    pub struct ConnectionEnd {
        /// `service`, `route`, `port` for a published port, or `address`.
        pub kind: String,
        /// The service's name, the route's host name and path, the port's number, or the IP address.
        pub name: String,
    }

    /// The paths that have cost the visitors of a stack the most time or errors in five to ten minutes.
    pub struct RequestPaths {
        /// The path that matters most comes first.
        pub paths: Vec<RequestPath>,
        /// Describes the nodes and services whose requests are missing.
        pub warnings: Vec<String>,
    }

    /// The recent requests for one path.
    pub struct RequestPath {
        /// The service that declares the route.
        pub service: String,
        /// The method and the path, such as `GET /notes/:id`. It never has a query.
        pub path: String,
        /// The number of requests.
        pub requests: u64,
        /// The number of responses with a status of 500 or above.
        pub errors: u64,
        /// The mean time until a response began.
        pub mean_seconds: f64,
        /// The longest such time.
        pub longest_seconds: f64,
    }
}

impl Connection {
    /// Returns the port with its protocol, such as `5432/tcp`.
    #[must_use]
    pub fn port_text(&self) -> String {
        format!("{}/{}", self.port, self.protocol)
    }
}

impl ConnectionEnd {
    /// Returns the name for users, such as `shop_web` or `port 8080`.
    #[must_use]
    pub fn label(&self) -> String {
        if self.kind == "port" { format!("port {}", self.name) } else { self.name.clone() }
    }
}
