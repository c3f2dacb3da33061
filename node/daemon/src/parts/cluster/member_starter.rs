//! Creates, joins or reopens this node's cluster member.

use std::path::Path;
use tidegate_sync_net::cluster::{Cluster, FoundingOptions, Join, MemberOpenError, Options};
use tidegate_sync_net::identity::Directory;
use tokio::runtime::Handle;

/// Starts cluster members with common options. They all run on one runtime, separate from the caller's.
pub(crate) struct MemberStarter {
    network: Handle,
    options: Options,
    /// The daemon's incarnation number, once it is known.
    boot: Option<u32>,
}

impl MemberStarter {
    /// Creates a starter whose members run on the `network` runtime.
    pub(crate) fn new(network: Handle, options: Options) -> Self {
        MemberStarter { network, options, boot: None }
    }

    /// Sets the incarnation number. It is saved when the node creates or joins a cluster, unless the cluster
    /// directory already has one.
    pub(crate) fn with_boot(self, boot: u32) -> Self {
        MemberStarter { boot: Some(boot), ..self }
    }

    /// Creates a new cluster.
    pub(crate) async fn found(
        &self,
        directory: &Path,
        found: FoundingOptions,
    ) -> Result<Cluster, MemberOpenError> {
        let (own, options) = (directory.to_owned(), self.options.clone());
        self.run(async move { Cluster::found(&own, found, options).await })
            .await
            .inspect(|_| self.keep_boot(directory))
    }

    /// Joins an existing cluster.
    pub(crate) async fn join(&self, directory: &Path, join: Join) -> Result<Cluster, MemberOpenError> {
        let (own, options) = (directory.to_owned(), self.options.clone());
        self.run(async move { Cluster::join(&own, join, options).await })
            .await
            .inspect(|_| self.keep_boot(directory))
    }

    fn keep_boot(&self, directory: &Path) {
        if let (Some(boot), Ok(directory)) = (self.boot, Directory::create(directory)) {
            directory.keep_first_boot(boot);
        }
    }

    /// Starts the member stored in `directory`. Returns `None` if there is none.
    pub(crate) async fn open(&self, directory: &Path) -> Result<Option<Cluster>, MemberOpenError> {
        if !Cluster::exists(directory) {
            return Ok(None);
        }
        let (directory, options) = (directory.to_owned(), self.options.clone());
        self.run(async move { Cluster::open(&directory, options).await }).await.map(Some)
    }

    async fn run(
        &self,
        making: impl Future<Output = Result<Cluster, MemberOpenError>> + Send + 'static,
    ) -> Result<Cluster, MemberOpenError> {
        match self.network.spawn(making).await {
            Ok(cluster) => cluster,
            Err(error) => match error.try_into_panic() {
                Ok(panic) => std::panic::resume_unwind(panic),
                // The task is cancelled only at shutdown, which also ends the caller.
                Err(_cancelled) => std::future::pending().await,
            },
        }
    }
}
