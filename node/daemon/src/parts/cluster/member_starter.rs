//! Makes this node a member, and runs the member that it is.

use std::path::Path;
use tidegate_sync_net::cluster::{Cluster, FoundingOptions, Join, MemberOpenError, Options};
use tidegate_sync_net::identity::Directory;
use tokio::runtime::Handle;

/// What every member of this process has: all that it does runs in one runtime, which is not the caller's.
pub(crate) struct MemberStarter {
    network: Handle,
    options: Options,
    /// The number of this start, once it has one.
    boot: Option<u32>,
}

impl MemberStarter {
    /// Members that run in `network`.
    pub(crate) fn new(network: Handle, options: Options) -> Self {
        MemberStarter { network, options, boot: None }
    }

    /// The same for a start with that number.
    pub(crate) fn with_boot(self, boot: u32) -> Self {
        MemberStarter { boot: Some(boot), ..self }
    }

    /// Founds a cluster.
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

    /// Joins one.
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

    /// Runs the member that the directory holds; `None`: it holds none.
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
                // The daemon ends, and this with it.
                Err(_cancelled) => std::future::pending().await,
            },
        }
    }
}
