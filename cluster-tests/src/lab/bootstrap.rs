//! Forms a cluster from a lab's members, using the same commands as an operator.

use serde_json::Value;

use super::observe::describe_failure;
use super::{Lab, LabMember};
use crate::LabError;
use crate::sys::StopFlag;

impl Lab {
    /// Creates a cluster on node 1 and joins the other members one at a time.
    pub fn form_cluster(&self, stop: &StopFlag, mut progress: impl FnMut(&str)) -> Result<(), LabError> {
        let first = self.member(1);
        first.init_cluster(&self.plan().name)?;
        progress("node1 has founded the cluster");
        for member in self.members().skip(1) {
            stop.check()?;
            let token = first.create_token(member)?;
            member.join_cluster(&token)?;
            progress(&format!("{} has joined", member.name()));
        }
        Ok(())
    }
}

impl LabMember<'_> {
    /// Runs `cluster init`.
    pub fn init_cluster(&self, name: &str) -> Result<(), LabError> {
        self.run_with_addresses(&["cluster", "init", "--name", name, "--node", self.name()])
    }

    /// Runs `cluster token create` and returns a join token for `member`.
    pub fn create_token(&self, member: LabMember<'_>) -> Result<String, LabError> {
        let role = if member.plan().ports.is_some() { "node" } else { "witness" };
        match &self.json(&["cluster", "token", "create", "--role", role])?["token"] {
            Value::String(token) => Ok(token.clone()),
            _ => Err(LabError::CheckFailed("`cluster token create -o json` printed no token".into())),
        }
    }

    /// Runs `cluster join`.
    pub fn join_cluster(&self, token: &str) -> Result<(), LabError> {
        self.run_with_addresses(&["cluster", "join", token])
    }

    /// Runs a `tidegate` command and returns its standard output. Fails if the command does.
    pub fn run_checked(&self, arguments: &[&str]) -> Result<String, LabError> {
        let output = self.tidegate(arguments)?;
        if output.success {
            Ok(output.stdout)
        } else {
            Err(LabError::CheckFailed(describe_failure(arguments, &output)))
        }
    }

    fn run_with_addresses(&self, command: &[&str]) -> Result<(), LabError> {
        let no_address = || LabError::CheckFailed(format!("{} has no address for a cluster", self.name()));
        let first: String = self.plan().cluster_address().ok_or_else(no_address)?;
        let mut arguments: Vec<&str> = [command, &["--address", &first]].concat();
        if let Some(ports) = self.plan().ports.as_ref().filter(|_| self.spec.second_cluster_address) {
            arguments.extend(["--address", &ports.inside.ipv4]);
        }
        self.run_checked(&arguments).map(drop)
    }
}
