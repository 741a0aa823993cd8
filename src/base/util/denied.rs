//! Says what to do when the server may not write to a place that an operator has named.

use std::io::{Error, ErrorKind};

/// Adds the likely cure to an error from creating a file or a directory. Other errors stay as they are.
pub fn explained(error: Error) -> Error {
    let cure = match error.kind() {
        ErrorKind::ReadOnlyFilesystem => {
            "under systemd, ProtectSystem= or ProtectHome= in the unit may be the cause. Then run `systemctl edit \
             haypile`, add the directory to ReadWritePaths= under [Service], and restart"
                .to_owned()
        }
        ErrorKind::PermissionDenied => format!(
            "the process runs with the user id {0}, which must be able to reach the directory and write there. See \
             that its disk is mounted, and run `install -d -o {0} DIRECTORY`",
            rustix::process::geteuid().as_raw()
        ),
        _ => return error,
    };
    Error::new(error.kind(), format!("{error}; {cure}"))
}
