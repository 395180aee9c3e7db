//! Replaces the certificate authority in two steps (`bbq cluster rotate-ca`).
//!
//! A cluster commits each step to its configuration, from which every member derives its certificate. A
//! standalone server stores it in `ca.key`, and stays standalone.

use std::sync::Arc;

use bbq_raft::{ClusterConfig, ConfChange};
use bbq_transport::tls::{Authority, GeneratedCertificate, IdentityError};
use rustls::pki_types::UnixTime;
use tokio::task::spawn_blocking;

use super::handle::Cluster;
use crate::service::{ClusterError, RotationStep};

/// Makes `certificate` follow the authority in `config`, unless that is a standalone server's.
pub fn follow_authority(certificate: &GeneratedCertificate, config: &ClusterConfig) {
    if config.cluster_id == 0 {
        return;
    }
    match Authority::from_pem(&config.ca) {
        Ok(authority) => certificate.follow_cluster(authority),
        Err(error) => tracing::error!("cannot issue a certificate: the cluster's CA {error}"),
    }
}

impl Cluster {
    /// The committed authority of the cluster, or a standalone server's own.
    pub(super) fn authority(&self) -> Result<Authority, ClusterError> {
        let config = self.config();
        let authority = match config.cluster_id {
            0 => self.hooks.certificate.authority().ok_or_else(|| "is not known yet".to_owned()),
            _ => Authority::from_pem(&config.ca),
        };
        authority.map_err(|error| ClusterError::NotReady(format!("the certificate authority {error}")))
    }

    /// Takes one step of a rotation, and returns the resulting authority. The caller keeps other rotations
    /// and the creation of a cluster from running at the same time.
    pub(super) async fn rotate_ca(&self, step: RotationStep) -> Result<Authority, ClusterError> {
        let not_ready = |error: IdentityError| ClusterError::NotReady(error.to_string());
        let current = self.authority()?;
        let next = match step {
            RotationStep::Begin => current.begin_rotation().map_err(not_ready)?,
            RotationStep::Finish => current.finish_rotation().ok_or_else(|| {
                ClusterError::NotReady(
                    "no rotation of the CA is in progress; `bbq cluster rotate-ca` begins one".into(),
                )
            })?,
        };
        // The first step was repeated.
        if next == current {
            return Ok(next);
        }
        let is_standalone = self.config().cluster_id == 0;
        // A cluster keeps its authority in the log, and a standalone server in `ca.key`.
        if !is_standalone {
            self.commit_conf_change(&ConfChange::Ca(next.to_pem().into())).await?;
            self.hooks.certificate.follow_cluster(next.clone());
        }
        let certificate = Arc::clone(&self.hooks.certificate);
        let authority = next.clone();
        let stored = spawn_blocking(move || {
            if is_standalone {
                certificate.replace_authority(authority)?;
            }
            // The caller may use the new root at once. The task that maintains the files retries a failed
            // write, and reports it.
            _ = certificate.refresh(UnixTime::now());
            Ok(())
        });
        let stored: Result<(), IdentityError> =
            stored.await.map_err(|_| ClusterError::Unavailable("the server is shutting down".into()))?;
        stored.map_err(not_ready)?;
        match step {
            RotationStep::Begin => {
                tracing::info!("began a rotation of the CA; clients may trust either root");
            }
            RotationStep::Finish => {
                tracing::info!("finished the rotation of the CA; clients need the new root");
            }
        }
        Ok(next)
    }
}
