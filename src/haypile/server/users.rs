//! The users that a node starts with: those of its configuration or of `aclfile`, and Pika's limited one.

use haypile_base::config::{ChannelRights, Config};
use haypile_base::error::{ClientError, Fault};
use haypile_commands::acl::{log, users};
use haypile_frontend::admin::command_table::CommandTable;
use std::fs;

/// Registers the users that the configuration names.
pub fn load(config: &Config) -> Result<(), Fault> {
    // ACL rules name commands, so these must be registered first.
    drop(CommandTable::default());
    log::set_length_max(config.acllog_max_len as usize);
    let loaded = users::try_change(|users| {
        users.set_open_channels(config.acl_pubsub_default == ChannelRights::All);
        users.set_default_password(config.requirepass.as_bytes());
        if !config.aclfile.is_empty() {
            let text = fs::read(&config.aclfile);
            let text = text.map_err(|error| ClientError::new(format!("{}: {error}", config.aclfile)))?;
            users.load(&text, &config.aclfile)?;
        } else if !config.users.is_empty() {
            let lines: String = config.users.iter().map(|user| format!("user {user}\n")).collect();
            users.load(lines.as_bytes(), "users")?;
        }
        users.add_limited(config.userpass.as_bytes(), &config.userblacklist)
    });
    loaded.map_err(|ClientError(why)| Fault::new("loading the users", why))
}
