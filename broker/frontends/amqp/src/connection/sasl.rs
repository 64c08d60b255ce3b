//! The SASL exchange at the start of a connection.
//!
//! Not here: the logins of devices that register (`links::provisioning`).

use fleetline_amqp::sasl::{SaslCode, SaslInit, plain};
use fleetline_dps::names::Address;

use crate::links::Done;
use crate::links::cbs::{self, Refusal};
use crate::links::provisioning::ProvisioningLinks;
use crate::links::shared::Shared;
use crate::refusal_log;
use crate::tokens::{Signer, of_password};

/// Handles a SASL message of the client.
pub(super) fn on_message(shared: &mut Shared, provisioning: &mut ProvisioningLinks, init: &SaslInit<'_>) {
    // Only the mechanism TPM has more than one round.
    if provisioning.has_begun() || init.mechanism.eq_ignore_ascii_case(fleetline_tpm::sasl::MECHANISM) {
        return provisioning.on_tpm_message(shared, init.initial_response.unwrap_or_default());
    }
    match init.mechanism.to_ascii_uppercase().as_str() {
        // These two carry no secret: links other than `$cbs` wait for a token.
        "ANONYMOUS" | "MSSBCBS" => shared.engine.sasl_outcome(SaslCode::Ok),
        "EXTERNAL" if shared.peer.certificate.is_some() => shared.engine.sasl_outcome(SaslCode::Ok),
        "PLAIN" => {
            let settings = shared.hub().settings();
            let login = init.initial_response.and_then(plain);
            if let Some((user, password)) = login
                && let Some(address) = Address::parse(user)
            {
                return provisioning.on_password(shared, address, password);
            }
            match login.and_then(|(user, password)| of_password(&settings, user, password)) {
                Some(token) => verify(shared, token),
                None => shared.engine.sasl_outcome(SaslCode::Auth),
            }
        }
        other => {
            let reason = format_args!("{other} isn't supported, or needs a client certificate");
            refusal_log::refused(shared.peer.address, "SASL mechanism", &reason);
            shared.engine.sasl_outcome(SaslCode::Auth);
        }
    }
}

fn verify(shared: &mut Shared, token: String) {
    let gateway = shared.context.gateway.clone();
    let client = shared.peer.address;
    shared.requests.cancellable.push(Box::pin(async move {
        let result = cbs::verify(gateway, client, token.clone()).await;
        Done::PasswordVerified(token, result)
    }));
}

/// Ends the exchange after the token of a password was verified.
pub(super) fn on_verified(shared: &mut Shared, token: &str, result: Result<Option<Signer>, Refusal>) {
    let code = match result {
        Ok(signer) if shared.tokens.put(token, signer.as_ref()) => {
            shared.on_authenticated();
            SaslCode::Ok
        }
        Ok(_) | Err(Refusal::Unauthorized(_) | Refusal::Bad(_)) => SaslCode::Auth,
        Err(Refusal::Later | Refusal::TooMany) => SaslCode::SysTemp,
    };
    shared.engine.sasl_outcome(code);
}
