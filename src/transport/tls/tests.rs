//! Tests of generating, verifying, reloading and renewing certificates.

use std::fs;
use std::os::unix::fs::{FileExt as _, PermissionsExt as _};
use std::path::Path;

use super::*;

fn generated(directory: &Path) -> CertificateFiles {
    generate_if_absent(directory, &["queue.example".to_owned()]).unwrap().server_files()
}

fn load_error(files: &CertificateFiles) -> String {
    ServerIdentity::load(files).unwrap_err().to_string()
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
fn the_generated_key_is_readable_only_by_its_owner() {
    let directory = tempfile::tempdir().unwrap();
    let files = generated(directory.path());
    assert_eq!(fs::metadata(&files.key).unwrap().permissions().mode() & 0o777, 0o600);
}

#[test]
fn half_a_generated_set_is_refused_and_not_overwritten() {
    let directory = tempfile::tempdir().unwrap();
    let files = generated(directory.path());
    fs::remove_file(&files.certificate).unwrap();
    let error = generate_if_absent(directory.path(), &[]).unwrap_err().to_string();
    assert!(error.contains("has ca.pem but not server.pem"), "{error}");
}

/// A power cut may keep any subset of the renames, and may undo the removal of `tls.unfinished`.
#[test]
fn an_interrupted_set_is_completed_with_the_same_contents() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path();
    let files = generated(path);
    let all = [path.join("server.key"), path.join("ca.pem"), path.join("server.pem")];
    let set = all.each_ref().map(|file| fs::read(file).unwrap());
    let ca_key = fs::read(path.join("ca.key")).unwrap();
    for remaining in 0..8 {
        for (bit, (file, bytes)) in all.iter().zip(&set).enumerate() {
            fs::remove_file(file).unwrap();
            if remaining >> bit & 1 == 1 {
                fs::write(file, bytes).unwrap();
            }
        }
        fs::write(path.join("tls.unfinished"), [set.concat(), ca_key.clone()].concat()).unwrap();
        fs::write(path.join(".server.key.new"), "half").unwrap();
        fs::set_permissions(path.join(".server.key.new"), fs::Permissions::from_mode(0o644)).unwrap();
        generated(path);
        ServerIdentity::load(&files).unwrap();
        let kept =
            remaining == 0 || all.iter().zip(&set).all(|(file, bytes)| fs::read(file).unwrap() == *bytes);
        assert!(kept, "names {remaining:03b}: it is another set");
        // Unless the test wrote the key itself, with default permissions.
        let mode = fs::metadata(&files.key).unwrap().permissions().mode() & 0o077;
        assert!(mode == 0 || remaining & 1 == 1, "names {remaining:03b}: the key has mode {mode:o}");
        assert!(!path.join("tls.unfinished").exists());
        assert_eq!(fs::read(path.join("ca.key")).unwrap() == ca_key, remaining > 0, "names {remaining:03b}");
        fs::write(path.join("ca.key"), &ca_key).unwrap();
        for (file, bytes) in all.iter().zip(&set) {
            fs::write(file, bytes).unwrap();
        }
    }
}

/// An operator added files from another set before this one was finished.
#[test]
fn a_foreign_file_is_never_made_part_of_an_unfinished_set() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path();
    let files = generated(path);
    let set = [&files.key, &path.join("ca.pem"), &files.certificate].map(|file| fs::read(file).unwrap());
    fs::write(path.join("tls.unfinished"), set.concat()).unwrap();
    let other = tempfile::tempdir().unwrap();
    generated(other.path());
    for name in ["server.key", "server.pem", "ca.pem"] {
        fs::copy(other.path().join(name), path.join(name)).unwrap();
    }
    fs::remove_file(path.join("ca.pem")).unwrap();
    let error = generate_if_absent(path, &[]).unwrap_err().to_string();
    assert!(error.contains("has server.pem but not ca.pem"), "{error}");
    fs::copy(other.path().join("ca.pem"), path.join("ca.pem")).unwrap();
    generated(path);
    assert_eq!(fs::read(&files.key).unwrap(), fs::read(other.path().join("server.key")).unwrap());
    assert!(!path.join("tls.unfinished").exists());
}

/// Loads the files as a server start would, after a test changed a bit in one.
fn read_again(directory: &Path) -> Result<[Vec<u8>; 3], IdentityError> {
    let set = generate_if_absent(directory, &[])?;
    ServerIdentity::load(&set.server_files())?;
    let [ca, certificate] =
        [&set.ca, &set.certificate].map(|path| pem::read_certificates(path).unwrap()[0].to_vec());
    Ok([ca, certificate, pem::read_private_key(&set.key).unwrap().secret_der().to_vec()])
}

/// Any flipped bit either fails the start with the file's name, or has no effect on what is loaded.
#[test]
fn a_flipped_bit_in_a_generated_file_is_refused_or_changes_nothing() {
    let directory = tempfile::tempdir().unwrap();
    generated(directory.path());
    let original = read_again(directory.path()).unwrap();
    for name in ["ca.pem", "server.pem", "server.key"] {
        let path = directory.path().join(name);
        let valid = fs::read(&path).unwrap();
        let file = fs::File::options().write(true).open(&path).unwrap();
        let (mut refused, mut unchanged) = (0, 0);
        for bit in 0..valid.len() * 8 {
            let (offset, byte) = (u64::try_from(bit / 8).unwrap(), valid[bit / 8]);
            file.write_all_at(&[byte ^ 1 << (bit % 8)], offset).unwrap();
            let result = read_again(directory.path());
            assert_eq!(verify_generated(directory.path()).is_ok(), result.is_ok(), "{name}, bit {bit}");
            match result {
                Ok(read) => {
                    unchanged += 1;
                    assert!(read == original, "{name}, bit {bit} went unnoticed");
                }
                Err(error) => {
                    refused += 1;
                    let text = error.to_string();
                    assert!(matches!(error, IdentityError::Damaged { .. }), "{name}, bit {bit}: {text}");
                    assert!(
                        text.contains(path.to_str().unwrap()) && text.contains(GENERATED_ADVICE),
                        "{text}"
                    );
                }
            }
            file.write_all_at(&[byte], offset).unwrap();
        }
        println!("{name}: {refused} refused, {unchanged} unchanged");
        assert!(read_again(directory.path()).unwrap() == original, "every bit was restored");
        assert!(refused > 10 * unchanged, "{name}: {refused} refused, {unchanged} unchanged");
    }
}

/// Clients that trust this server's CA could not connect with it.
#[test]
fn a_certificate_of_another_authority_is_refused() {
    let directory = tempfile::tempdir().unwrap();
    let files = generated(directory.path());
    let other = tempfile::tempdir().unwrap();
    let other = generated(other.path());
    fs::copy(&other.certificate, &files.certificate).unwrap();
    fs::copy(&other.key, &files.key).unwrap();
    let error = generate_if_absent(directory.path(), &[]).unwrap_err().to_string();
    assert!(error.contains("server.pem: has no valid signature by ca.pem"), "{error}");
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
fn a_failed_reload_keeps_the_old_certificate() {
    let directory = tempfile::tempdir().unwrap();
    let files = generated(directory.path());
    let identity = ServerIdentity::load(&files).unwrap();
    let old = identity.resolver().current();
    fs::write(&files.certificate, "torn").unwrap();
    identity.reload().unwrap_err();
    assert_eq!(identity.resolver().current().cert, old.cert);
}

#[test]
fn a_reload_switches_to_a_new_set_once_it_is_complete() {
    let directory = tempfile::tempdir().unwrap();
    let files = generated(directory.path());
    let identity = ServerIdentity::load(&files).unwrap();
    let old = identity.resolver().current();
    let other = tempfile::tempdir().unwrap();
    let other = generated(other.path());
    fs::copy(&other.certificate, &files.certificate).unwrap();
    fs::copy(&other.key, &files.key).unwrap();
    let error = identity.reload().unwrap_err().to_string();
    assert!(error.contains("server.pem: has no valid signature by ca.pem"), "{error}");
    assert_eq!(identity.resolver().current().cert, old.cert);
    fs::copy(other.generated_ca.unwrap(), files.generated_ca.unwrap()).unwrap();
    identity.reload().unwrap();
    assert_ne!(identity.resolver().current().cert, old.cert);
}

#[test]
fn a_certificate_is_renewed_before_it_expires_and_keeps_its_names() {
    const DAY: u64 = 24 * 3600;
    let directory = tempfile::tempdir().unwrap();
    let names = ["queue.example.com", "10.0.0.1", "2001:db8:0::1"].map(str::to_owned);
    let set = generate_if_absent(directory.path(), &names).unwrap();
    let identity = ServerIdentity::load(&set.server_files()).unwrap();
    let served_names = || x509::server_names(&identity.resolver().current().cert[0]);
    let (today, before) = (UnixTime::now().as_secs(), served_names());
    let days_left = || (identity.expires_at().unwrap() - today).div_ceil(DAY);
    let renew_after = |days: u64, names: &[String]| {
        let now = UnixTime::since_unix_epoch(Duration::from_secs(today + days * DAY));
        renew(directory.path(), names, now).inspect(|_| identity.reload().unwrap())
    };
    assert_eq!(days_left(), 365);
    assert!(!renew_after(200, &names).unwrap());
    assert!(renew_after(300, &[]).unwrap());
    assert_eq!((days_left(), served_names()), (665, before));
    assert!(renew_after(300, &["new.example.com".to_owned()]).unwrap());
    assert_eq!(served_names().last().unwrap(), "new.example.com");

    fs::write(&set.ca_key, rcgen::KeyPair::generate().unwrap().serialize_pem()).unwrap();
    assert!(matches!(renew_after(600, &[]), Err(IdentityError::KeyMismatch { .. })));
    verify_generated(directory.path()).unwrap();
}

#[test]
fn the_cluster_ca_is_rejected_as_a_client_ca() {
    let directory = tempfile::tempdir().unwrap();
    let set = generate_if_absent(directory.path(), &[]).unwrap();
    let clients = ClientAuthConfig { ca: set.ca.clone(), crl: None, auth: ClientAuth::Optional };
    let error = ServerIdentity::load(&set.server_files()).unwrap().with_client_auth(clients).unwrap_err();
    assert!(error.to_string().contains("permissions of a cluster node"), "{error}");
}
