// Protocol errors: the exception for a peer's violation, and its ERROR message fields (SPEC.md, section 19).

// The codes that a drafter sends.
export const Code = {
  FRAME_TOO_LONG: 0x0002,
  CBOR_MALFORMED: 0x0006,
  CBOR_NOT_DETERMINISTIC: 0x0008,
  MESSAGE_UNKNOWN: 0x000a,
  MESSAGE_INVALID: 0x000c,
  MESSAGE_UNEXPECTED: 0x000e,
  VERSION_UNSUPPORTED: 0x0010,
  NEGOTIATION_MISMATCH: 0x0012,
  IDENTITY_MISMATCH: 0x0014,
  HEARTBEAT_TIMEOUT: 0x0018,
  HANDSHAKE_TIMEOUT: 0x001a,
  CHANNEL_MISUSED: 0x001c,
  FLOODED: 0x001e,
  INTERNAL: 0x0020,
  VOCABULARY_MISMATCH: 0x0102,
  METHOD_UNSUPPORTED: 0x0108,
  CONTEXT_TOO_LONG: 0x010c,
  OVERLOADED: 0x010e,
  COMPUTE_FAILED: 0x011c,
  ROLE_UNSUPPORTED: 0x011e,
  ADVANCE_INVALID: 0x0122,
};
const FIRST_OF_A_SESSION = 0x0100;

export class Refusal extends Error {
  // offset: position of the offending byte in the payload. narrow: on a session's channel, only that channel ends (E-2).
  constructor(code, clause, text, { offset, narrow = code >= FIRST_OF_A_SESSION || code === Code.MESSAGE_INVALID } = {}) {
    super(text);
    Object.assign(this, { code, clause, offset, narrow });
  }

  // The fields of ERROR.
  get fields() {
    return { code: this.code, clause: this.clause, text: this.message, message_type: this.messageType, offset: this.offset };
  }
}
