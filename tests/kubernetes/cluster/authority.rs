//! Certificates and token keys of the API server, created for each run.

use std::fs;
use std::net::IpAddr;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair, SanType,
};

use crate::cluster::network::API_SERVICE;
use crate::cluster::overlay::API_SERVICE_V6;

const AUTHORITY_NAME: &str = "kubernetes";

pub(crate) struct Authority {
    pub(crate) certificate: PathBuf,
    pub(crate) server_certificate: PathBuf,
    pub(crate) server_key: PathBuf,
    /// Identifies the API server to kubelets and to other API servers.
    pub(crate) client_certificate: PathBuf,
    pub(crate) client_key: PathBuf,
    /// Signs ServiceAccount tokens.
    pub(crate) token_key: PathBuf,
    pub(crate) token_public_key: PathBuf,
}

impl Authority {
    /// Creates the files in `directory` for an API server at `address`.
    pub(crate) fn create(directory: &Path, address: IpAddr) -> Result<Self> {
        fs::create_dir_all(directory).context("cannot create the directory of certificates")?;
        let mut params = CertificateParams::default();
        params.distinguished_name.push(DnType::CommonName, AUTHORITY_NAME);
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        let key = KeyPair::generate()?;
        let certificate = params.self_signed(&key)?.pem();
        let mut server = CertificateParams::new(vec!["kubernetes.default.svc".to_owned()])?;
        server
            .subject_alt_names
            .extend([address, API_SERVICE, API_SERVICE_V6.into()].map(SanType::IpAddress));
        server.use_authority_key_identifier_extension = true;
        let (server_key, token_key) = (KeyPair::generate()?, KeyPair::generate()?);
        let issuer = Issuer::from_params(&params, &key);
        let signed = server.signed_by(&server_key, &issuer)?;
        let mut client = CertificateParams::default();
        client.distinguished_name.push(DnType::CommonName, "kube-apiserver");
        client.distinguished_name.push(DnType::OrganizationName, "system:masters");
        client.extended_key_usages.push(ExtendedKeyUsagePurpose::ClientAuth);
        client.use_authority_key_identifier_extension = true;
        let client_key = KeyPair::generate()?;
        let client = client.signed_by(&client_key, &issuer)?;
        let write = |name: &str, text: String| {
            let path = directory.join(name);
            fs::write(&path, text).with_context(|| format!("cannot write {}", path.display()))?;
            Ok::<_, anyhow::Error>(path)
        };
        Ok(Self {
            certificate: write("ca.crt", certificate)?,
            server_certificate: write("server.crt", signed.pem())?,
            server_key: write("server.key", server_key.serialize_pem())?,
            client_certificate: write("client.crt", client.pem())?,
            client_key: write("client.key", client_key.serialize_pem())?,
            token_key: write("tokens.key", token_key.serialize_pem())?,
            token_public_key: write("tokens.pub", token_key.public_key_pem())?,
        })
    }
}
