//! Recognises the error replies with which a Redis proxy reports that its own connection to the server has failed.

/// What a proxy's reply reveals about the command. The connection to the proxy still works. This is the source of the
/// command's error.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(super) enum ProxyOutage {
    #[error("a proxy could not connect to the server")]
    NotSent,
    #[error("a proxy has timed out or lost its connection to the server")]
    NoResponse,
    /// After a reply of `OOM`, `LOADING` or `BUSY`, twemproxy closes the connection, and fails every command in flight.
    /// The server may have rejected only one of them.
    #[error(
        "the server behind a proxy is out of memory, loading its data or busy with a script, or the proxy has lost \
         its connection"
    )]
    ClosedAfterError,
}

/// twemproxy replies with `ERR` and the text of an `errno`. These only come from `connect`, the last two for a Unix socket.
const TWEMPROXY_CONNECT_FAILURES: [&str; 3] =
    ["Connection refused", "No such file or directory", "Resource temporarily unavailable"];

/// These can end an open connection. Their texts differ between glibc, musl and the BSDs.
const TWEMPROXY_FAILURES: [&str; 16] = [
    "Connection timed out",
    "Operation timed out",
    "Connection reset by peer",
    "Broken pipe",
    "Software caused connection abort",
    "Connection aborted",
    "Transport endpoint is not connected",
    "Socket not connected",
    "Socket is not connected",
    "Network is down",
    "Network is unreachable",
    "Network unreachable",
    "Host is down",
    "Host is unreachable",
    "No route to host",
    // The server has closed the connection, so there is no `errno`.
    "unknown",
];

impl ProxyOutage {
    /// Parses an error reply. Only a whole message matches, because an error of Redis can quote a command's arguments.
    pub(super) fn of(code: &str, details: &str) -> Option<Self> {
        match (code, details) {
            ("ERR", _) if TWEMPROXY_CONNECT_FAILURES.contains(&details) => Some(Self::NotSent),
            ("ERR", _) if TWEMPROXY_FAILURES.contains(&details) => Some(Self::NoResponse),
            ("ERR", "Invalid argument") => Some(Self::ClosedAfterError),
            // Envoy's replies have no code, so their first word is parsed as one.
            ("no", "upstream host") => Some(Self::NotSent),
            ("upstream", "failure" | "protocol error") => Some(Self::NoResponse),
            _ => None,
        }
    }

    /// Returns whether the server may have run the command, or may still run it.
    pub(super) fn may_have_run(self) -> bool {
        self != Self::NotSent
    }
}
