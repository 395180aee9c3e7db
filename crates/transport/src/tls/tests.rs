//! Tests of generating, verifying, reloading and renewing certificates.

use std::fs;
use std::os::unix::fs::{FileExt as _, PermissionsExt as _};
use std::path::Path;
use std::time::Duration;

use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::ServerCertVerifier as _;
use rustls::pki_types::UnixTime;
use rustls::pki_types::pem::PemObject as _;

use super::*;

const DERIVED_FILES: [&str; 3] = ["ca.pem", "server.pem", "server.key"];

fn standalone(directory: &Path) -> GeneratedCertificate {
    GeneratedCertificate::for_standalone(directory, &["queue.example".to_owned()]).unwrap()
}

fn standalone_error(directory: &Path) -> String {
    GeneratedCertificate::for_standalone(directory, &[]).unwrap_err().to_string()
}

/// A member that has started, and has then received its cluster's configuration.
fn member(directory: &Path, authority: &Authority) -> GeneratedCertificate {
    let generated = GeneratedCertificate::for_member(directory, &["queue.example".to_owned()]);
    generated.follow_cluster(authority.clone());
    generated.refresh(UnixTime::now()).unwrap();
    generated
}

fn presented(generated: &GeneratedCertificate) -> Vec<CertificateDer<'static>> {
    generated.resolver.current().unwrap().cert.clone()
}

/// Whether a client that trusts only the root of `authority` accepts the presented chain.
fn is_trusted(generated: &GeneratedCertificate, authority: &Authority) -> bool {
    let roots = pem::build_root_store(Path::new(""), std::slice::from_ref(authority.root())).unwrap();
    let verifier = WebPkiServerVerifier::builder_with_provider(roots, crypto_provider()).build().unwrap();
    let chain = presented(generated);
    let name = "queue.example".try_into().unwrap();
    verifier.verify_server_cert(&chain[0], &chain[1..], &name, &[], UnixTime::now()).is_ok()
}

/// Asserts that the files hold the presented certificate, and that `authority` has signed it.
fn assert_derived(directory: &Path, generated: &GeneratedCertificate, authority: &Authority) {
    let files = GeneratedFiles::in_directory(directory);
    files.verify().unwrap();
    let stored = ServerIdentity::load(&files.server_files()).unwrap().resolver.current().unwrap();
    assert_eq!(stored.cert, presented(generated));
    assert!(pem::read_certificates(&files.ca).unwrap().iter().eq(authority.roots()));
    assert!(is_trusted(generated, authority));
}

fn generated(directory: &Path) -> CertificateFiles {
    generate_if_absent(directory, &["queue.example".to_owned()]).unwrap().server_files()
}

fn load_error(files: &CertificateFiles) -> String {
    ServerIdentity::load(files).unwrap_err().to_string()
}

#[test]
fn the_generated_key_is_on_the_only_curve_that_envoy_accepts_by_default() {
    let directory = tempfile::tempdir().unwrap();
    let identity = ServerIdentity::load(&generated(directory.path())).unwrap();
    let schemes = [rustls::SignatureScheme::ECDSA_NISTP256_SHA256];
    assert!(identity.resolver.current().unwrap().key.choose_scheme(&schemes).is_some());
}

#[test]
fn the_generated_set_loads_and_is_made_once() {
    let directory = tempfile::tempdir().unwrap();
    let files = generated(directory.path());
    ServerIdentity::load(&files).unwrap();
    let before = fs::read(&files.certificate).unwrap();
    generated(directory.path());
    assert_eq!(fs::read(&files.certificate).unwrap(), before);
    assert_eq!(fs::read_dir(directory.path()).unwrap().count(), 4, "no staged file stays behind");
}

#[test]
fn the_generated_keys_are_readable_only_by_their_owner() {
    let directory = tempfile::tempdir().unwrap();
    let left_by_a_crash = directory.path().join("server.key.abcdef.partial");
    fs::write(&left_by_a_crash, "half").unwrap();
    fs::set_permissions(&left_by_a_crash, fs::Permissions::from_mode(0o644)).unwrap();
    let files = generate_if_absent(directory.path(), &[]).unwrap();
    for key in [files.key, files.ca_key] {
        assert_eq!(fs::metadata(key).unwrap().permissions().mode() & 0o777, 0o600);
    }
}

/// This covers a power cut between two files, too.
#[test]
fn any_mix_of_missing_cut_older_and_foreign_files_is_derived_again() {
    let [directory, older, foreign] = [(); 3].map(|()| tempfile::tempdir().unwrap());
    let previous = Authority::generate().unwrap();
    let authority = previous.begin_rotation().unwrap();
    member(older.path(), &previous);
    member(foreign.path(), &Authority::generate().unwrap());
    member(directory.path(), &authority);
    for mix in 0..5_usize.pow(3) {
        for (name, fault) in DERIVED_FILES.into_iter().zip([mix % 5, mix / 5 % 5, mix / 25]) {
            let path = directory.path().join(name);
            match fault {
                0 => {}
                1 => fs::remove_file(path).unwrap(),
                2 => fs::write(&path, &fs::read(&path).unwrap()[..100]).unwrap(),
                3 => _ = fs::copy(older.path().join(name), path).unwrap(),
                _ => _ = fs::copy(foreign.path().join(name), path).unwrap(),
            }
        }
        assert_derived(directory.path(), &member(directory.path(), &authority), &authority);
    }
}

#[test]
fn a_member_generates_nothing_before_it_has_the_configuration() {
    let directory = tempfile::tempdir().unwrap();
    let generated = GeneratedCertificate::for_member(directory.path(), &[]);
    generated.refresh(UnixTime::now()).unwrap();
    assert!(!ServerIdentity::generated(&generated).has_certificate());
    assert_eq!(fs::read_dir(directory.path()).unwrap().count(), 0);

    // After a restart, intact files serve until the configuration arrives.
    let issued = presented(&member(directory.path(), &Authority::generate().unwrap()));
    assert_eq!(presented(&GeneratedCertificate::for_member(directory.path(), &[])), issued);
}

#[test]
fn a_former_member_does_not_serve_alone() {
    let directory = tempfile::tempdir().unwrap();
    let generated = standalone(directory.path());
    let ca_key = directory.path().join("ca.key");
    let authority = generated.authority().unwrap();
    generated.follow_cluster(authority.clone());
    generated.refresh(UnixTime::now()).unwrap();
    assert_derived(directory.path(), &generated, &authority);
    assert!(!ca_key.exists());
    // Not even with a copy of the key from the time before the cluster.
    fs::write(ca_key, authority.to_pem()).unwrap();
    let error = standalone_error(directory.path());
    assert!(error.contains("server.pem") && error.contains("bbq cluster force-new"), "{error}");
}

/// Another CA would lock out the clients.
#[test]
fn a_missing_cut_or_foreign_ca_key_is_refused_and_changes_nothing() {
    let [directory, foreign] = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let generated = standalone(directory.path());
    let rotating = generated.authority().unwrap().begin_rotation().unwrap();
    generated.replace_authority(rotating.clone()).unwrap();
    let read_derived = || DERIVED_FILES.map(|name| fs::read(directory.path().join(name)).unwrap());
    let before = read_derived();
    let path = directory.path().join("ca.key");
    let foreign = standalone(foreign.path()).authority().unwrap();
    for text in [None, Some(rotating.root_pem()), Some(foreign.to_pem())] {
        text.map_or_else(|| fs::remove_file(&path), |text| fs::write(&path, text)).unwrap();
        let error = standalone_error(directory.path());
        assert!(error.contains(path.to_str().unwrap()) && error.contains(AUTHORITY_ADVICE), "{error}");
        assert_eq!(GeneratedFiles::in_directory(directory.path()).verify().unwrap_err().to_string(), error);
        assert_eq!(read_derived(), before);
    }
    // The files are as after a crash in the middle of the rotation.
    fs::write(&path, rotating.to_pem()).unwrap();
    assert_derived(directory.path(), &standalone(directory.path()), &rotating);
}

/// Any flipped bit is either reported with the file's name, or has no effect on what is loaded.
#[test]
fn a_flipped_bit_in_a_generated_file_is_found_or_changes_nothing() {
    let directory = tempfile::tempdir().unwrap();
    let files = generate_if_absent(directory.path(), &[]).unwrap();
    let contents = |path: &Path| {
        (
            pem::read_certificates(path).ok(),
            pem::read_private_key(path).ok().map(|key| key.secret_der().to_vec()),
        )
    };
    for path in [&files.ca, &files.ca_key, &files.certificate, &files.key] {
        let valid = fs::read(path).unwrap();
        let original = contents(path);
        let file = fs::File::options().write(true).open(path).unwrap();
        let mut found = 0;
        let mut unchanged = 0;
        for bit in 0..valid.len() * 8 {
            let offset = u64::try_from(bit / 8).unwrap();
            let byte = valid[bit / 8];
            file.write_all_at(&[byte ^ 1 << (bit % 8)], offset).unwrap();
            if let Err(error) = files.verify() {
                found += 1;
                assert!(error.to_string().contains(path.to_str().unwrap()), "bit {bit}: {error}");
            } else {
                unchanged += 1;
                assert!(contents(path) == original, "{}, bit {bit} went unnoticed", path.display());
            }
            file.write_all_at(&[byte], offset).unwrap();
        }
        assert!(found > 10 * unchanged, "{}: {found} found, {unchanged} unchanged", path.display());
    }
}

#[test]
fn both_roots_are_trusted_during_a_rotation_and_only_the_new_one_after_it() {
    let directory = tempfile::tempdir().unwrap();
    let generated = standalone(directory.path());
    let switch_to = |authority: &Authority| {
        generated.replace_authority(authority.clone()).unwrap();
        generated.refresh(UnixTime::now()).unwrap();
        assert_derived(directory.path(), &generated, authority);
        assert_eq!(standalone(directory.path()).authority().as_ref(), Some(authority), "after a restart");
    };
    // The second round proves that a CA from a rotation can be replaced too.
    for _ in 0..2 {
        let old = generated.authority().unwrap();
        let old_key = fs::read(directory.path().join("server.key"));
        assert_eq!(old.finish_rotation(), None);
        let rotating = old.begin_rotation().unwrap();
        assert!(!is_trusted(&generated, &rotating));
        switch_to(&rotating);
        assert!(is_trusted(&generated, &old));
        assert_ne!(fs::read(directory.path().join("server.key")).unwrap(), old_key.unwrap());
        assert_eq!(rotating.begin_rotation().unwrap(), rotating);
        switch_to(&rotating.finish_rotation().unwrap());
        assert!(!is_trusted(&generated, &old));
    }
}

#[test]
fn errors_name_the_file_and_what_is_wrong() {
    let directory = tempfile::tempdir().unwrap();
    let valid = generated(directory.path());
    let other = tempfile::tempdir().unwrap();
    let other = generated(other.path());
    let write = |name: &str, text: &str| {
        let path = directory.path().join(name);
        fs::write(&path, text).unwrap();
        path
    };

    let missing = CertificateFiles { certificate: directory.path().join("none.pem"), ..valid.clone() };
    assert!(load_error(&missing).contains("none.pem: no such file"));

    let not_pem = CertificateFiles { certificate: write("not.pem", "hello"), ..valid.clone() };
    assert!(load_error(&not_pem).contains("not.pem: not a PEM file"));

    let only_key = CertificateFiles { certificate: valid.key.clone(), ..valid.clone() };
    assert!(load_error(&only_key).contains("server.key: contains no certificate"));

    let no_key = CertificateFiles { key: valid.certificate.clone(), ..valid.clone() };
    assert!(load_error(&no_key).contains("server.pem: contains no private key"));

    let foreign_key = fs::read_to_string(&other.key).unwrap();
    let mismatch = CertificateFiles { key: write("other.key", &foreign_key), ..valid.clone() };
    assert!(load_error(&mismatch).contains("other.key: does not match the first certificate"));

    let garbage = "-----BEGIN CERTIFICATE-----\nAAAA\n-----END CERTIFICATE-----\n";
    let damaged = CertificateFiles { certificate: write("damaged.pem", garbage), ..valid };
    assert!(load_error(&damaged).contains("damaged.pem: "));
}

#[test]
fn a_reload_switches_to_a_new_certificate_once_its_key_is_there() {
    let [directory, other] = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let files = generated(directory.path());
    let other = generated(other.path());
    let identity = ServerIdentity::load(&files).unwrap();
    let current = || identity.resolver.current().unwrap().cert.clone();
    let old = current();
    fs::write(&files.certificate, "torn").unwrap();
    identity.reload().unwrap_err();
    fs::copy(&other.certificate, &files.certificate).unwrap();
    assert!(matches!(identity.reload(), Err(IdentityError::KeyMismatch { .. })));
    assert_eq!(current(), old);
    fs::copy(&other.key, &files.key).unwrap();
    identity.reload().unwrap();
    assert_ne!(current(), old);
}

#[test]
fn a_certificate_is_renewed_before_it_expires_and_keeps_its_names() {
    const DAY: u64 = 24 * 3600;
    let directory = tempfile::tempdir().unwrap();
    let start = |names: &[&str]| {
        let names: Vec<_> = names.iter().map(|&name| name.to_owned()).collect();
        GeneratedCertificate::for_standalone(directory.path(), &names).unwrap()
    };
    let names = ["queue.example.com", "10.0.0.1", "2001:db8:0::1"];
    let first = presented(&start(&names));
    assert_eq!(presented(&start(&names)), first);
    let today = UnixTime::now().as_secs();
    let generated = start(&[]);
    let days_left_after = |days: u64| {
        generated.refresh(UnixTime::since_unix_epoch(Duration::from_secs(today + days * DAY))).unwrap();
        (ServerIdentity::generated(&generated).expires_at().unwrap() - today).div_ceil(DAY) - days
    };
    assert_eq!((days_left_after(200), days_left_after(300)), (165, 365));
    let mut expected = x509::server_names(&first[0]);
    assert_eq!(x509::server_names(&presented(&generated)[0]), expected);
    expected.push("new.example.com".to_owned());
    assert_eq!(x509::server_names(&presented(&start(&["new.example.com"]))[0]), expected);
}

#[test]
fn a_certificate_stays_trusted_after_a_refresh_with_a_wrong_clock() {
    let directory = tempfile::tempdir().unwrap();
    let generated = standalone(directory.path());
    for seconds in [2 * UnixTime::now().as_secs(), 0] {
        generated.refresh(UnixTime::since_unix_epoch(Duration::from_secs(seconds))).unwrap();
        assert!(is_trusted(&generated, &generated.authority().unwrap()), "at {seconds}");
    }
}

#[test]
fn an_authority_reads_a_key_in_sec1() {
    let authority = Authority::generate().unwrap();
    let pkcs8 = rustls::pki_types::PrivatePkcs8KeyDer::from_pem_slice(authority.to_pem().as_bytes()).unwrap();
    let sec1 = yasna::parse_der(pkcs8.secret_pkcs8_der(), |reader| {
        reader.read_sequence(|fields| {
            let _version_and_algorithm = (fields.next().read_der()?, fields.next().read_der()?);
            fields.next().read_bytes()
        })
    });
    let key = base64::Engine::encode(&base64::engine::general_purpose::STANDARD, sec1.unwrap());
    let text = format!(
        "{}-----BEGIN EC PRIVATE KEY-----\n{key}\n-----END EC PRIVATE KEY-----\n",
        authority.root_pem()
    );
    assert_eq!(Authority::from_pem(text.as_bytes()), Ok(authority));
}

/// A file that openssl or keytool has made.
fn sample(name: &str) -> std::path::PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("src/tls/samples").join(name)
}

#[test]
fn a_key_that_cannot_be_used_gets_its_remedy() {
    let load =
        |name| ServerIdentity::load(&CertificateFiles { certificate: sample(name), key: sample(name) });
    for (name, remedy) in [
        ("p521.pem", "P-256, P-384"),
        ("keytool.pem", "openssl ec -in"),
        ("encrypted.pem", "openssl pkey -in"),
        ("certificate-version-1.pem", "subjectAltName"),
    ] {
        let error = load(name).map(drop).unwrap_err().to_string();
        assert!(error.contains(name) && error.contains(remedy), "{error}");
    }
    load("keytool-after-openssl-ec.pem").unwrap();
}

#[test]
fn a_list_of_version_1_is_used_and_what_cannot_be_verified_gets_its_remedy() {
    let trust = |ca, crl: Option<&str>| {
        let config = ClientAuthConfig { ca: sample(ca), crl: crl.map(sample), auth: ClientAuth::Required };
        trust::TrustStore::new(trust::TrustFiles::read(&config)?, &config)
    };
    assert!(trust("list-version-1.pem", Some("list-version-1.pem")).unwrap().crl_expiry().is_some());
    let error = trust("p521.pem", None).map(drop).unwrap_err().to_string();
    assert!(error.contains("P-521") && error.contains("P-256"), "{error}");
    let error = trust("list-sha512.pem", Some("list-sha512.pem")).map(drop).unwrap_err().to_string();
    assert!(error.contains("list 1 of 1") && error.contains("SHA-256"), "{error}");
    let store = trust("list-sha512.pem", None).unwrap();
    for (name, refusal) in [
        ("certificate-sha512.pem", trust::Refusal::Algorithm),
        ("certificate-version-1.pem", trust::Refusal::Version1),
    ] {
        let leaf = &pem::read_certificates(&sample(name)).unwrap()[0];
        let in_2030 =
            rustls::pki_types::UnixTime::since_unix_epoch(std::time::Duration::from_secs(1_900_000_000));
        assert_eq!(store.verify(leaf, &[], in_2030).err(), Some(refusal));
    }
}
