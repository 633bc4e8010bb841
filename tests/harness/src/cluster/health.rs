//! Checks that a member's problems show in every output.

use super::Cluster;
use crate::admin::{http_get, readyz};
use crate::process::clean_command;
use crate::{Result, time::try_wait_for};

impl Cluster {
    /// Waits until no node reports a problem.
    pub fn wait_healthy(&self) -> Result {
        let is_healthy = |slot| readyz(self.admin(slot)).is_some_and(|it| it.1 == "serving\n");
        self.wait_until("every node is healthy", || {
            (0..self.slots()).all(is_healthy)
        })
    }

    /// Waits until the log, `status`, `/readyz` and metrics of each observer show that the node in
    /// `slot` has the problem `reason`.
    pub fn wait_reported(&self, slot: usize, reason: &str, observers: &[usize]) -> Result {
        let has_line = |text: &str, name: &str| {
            let start = format!("{name} is unhealthy: ");
            let mut lines = text.lines();
            lines.any(|line| line.contains(&start) && line.contains(&format!(" {reason}: ")))
        };
        let name = format!("slot {slot}");
        for &observer in observers {
            let (admin, is_self) = (self.admin(observer), observer == slot);
            let wait = |output: &str, shows: &dyn Fn() -> bool| {
                let condition = format!("{output} of slot {observer} shows {reason} on {name}");
                try_wait_for(&condition, || shows().then_some(()))
            };
            let serves = ["config_invalid", "data_dir_moved", "storage_damaged"].contains(&reason);
            let codes: &[u16] = match reason {
                _ if serves || !is_self => &[200],
                // It depends on the operation that hangs.
                "disk_hung" => &[200, 503],
                _ => &[503],
            };
            let (logged_as, series) = match is_self {
                true => ("this node", "unhealthy{".to_owned()),
                false => (&*name, format!("member_unhealthy{{slot=\"{slot}\",")),
            };
            let series = format!("ticketing_{series}reason=\"{reason}\"}} 1");
            wait("/readyz", &|| {
                readyz(admin).is_some_and(|it| codes.contains(&it.0) && has_line(&it.1, &name))
            })?;
            wait("/metrics", &|| {
                http_get(admin, "/metrics").is_ok_and(|text| text.contains(&series))
            })?;
            wait("the log", &|| has_line(&self.log(observer), logged_as))?;
            wait("status", &|| has_line(&self.status_text(admin), &name))?;
        }
        Ok(())
    }

    /// The output of `ticketing status`, which exits with code 1 while there is no leader.
    pub fn status_text(&self, admin: impl std::fmt::Display) -> String {
        let mut command = clean_command(&self.binary);
        command.args(["status", "--admin", &admin.to_string()]);
        let output = command
            .env("TICKETING_ADMIN_TOKEN", self.token("admin"))
            .output();
        String::from_utf8_lossy(&output.expect("run status").stdout).into_owned()
    }
}
