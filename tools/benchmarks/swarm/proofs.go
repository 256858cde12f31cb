package main

// The signed message formats. See souverix/trust/agent_proofs.py and controller_proofs.py.

import (
	"crypto/ecdh"
	"crypto/ecdsa"
	"crypto/ed25519"
	"crypto/hkdf"
	"crypto/hmac"
	"crypto/rand"
	"crypto/sha256"
	"crypto/x509"
	"encoding/binary"
	"fmt"
	"log"
	"slices"

	"google.golang.org/protobuf/proto"
	agent "souverix.tools/swarm/generated/agent"
	api "souverix.tools/swarm/generated/v1"
)

// parts length-prefixes each value. A value is bytes, a string or a number.
func parts(values ...any) (joined []byte) {
	for _, value := range values {
		raw, isBytes := value.([]byte)
		if !isBytes {
			raw = fmt.Append(nil, value)
		}
		joined = append(binary.BigEndian.AppendUint32(joined, uint32(len(raw))), raw...)
	}
	return
}

func tagged(tag string, rest ...[]byte) []byte {
	return append([]byte("souverix."+tag+"\x00"), slices.Concat(rest...)...)
}

func digest(raw []byte) []byte {
	sum := sha256.Sum256(raw)
	return sum[:]
}

func (n *node) publicKey() []byte { return n.key.Public().(ed25519.PublicKey) }

func (n *node) proof(controller string, nonce []byte) *agent.AgentProof {
	fields := parts(controller, n.ID, n.Source, n.Instance)
	bound := digest(tagged("voucher.v1", fields, parts(n.publicKey()), nonce))
	binding := &agent.KeyBinding{
		Certificate: n.certificate.Certificate[0],
		Signature:   must(ecdsa.SignASN1(rand.Reader, n.certificate.PrivateKey.(*ecdsa.PrivateKey), bound)),
	}
	key := parsed(n.EncryptionKey, &api.EncryptionKey{})
	attached := parts(binding.Certificate, binding.Signature, key.PublicKey, key.Signature)
	for _, certificate := range key.Certificates {
		attached = append(attached, parts(certificate)...)
	}
	signature := ed25519.Sign(n.key, tagged("proof.v1", fields, nonce, attached))
	return &agent.AgentProof{Signature: signature, Voucher: binding, EncryptionKey: key}
}

// replay returns the whole backlog as one signed chunk. Benchmark backlogs are small enough.
func (n *node) replay(token []byte) *agent.ReplayChunk {
	chunk := &agent.ReplayChunk{Number: 1, FirstSequence: n.acknowledged + 1}
	chunk.ChainHash = digest(tagged("replay.v1", parts(n.ID, n.Source, chunk.FirstSequence)))
	for _, report := range n.backlog {
		raw := must(proto.Marshal(report))
		chunk.Reports, chunk.ChainHash = append(chunk.Reports, raw), digest(slices.Concat(chunk.ChainHash, raw))
	}
	last := n.acknowledged + uint64(len(n.backlog))
	chunk.Signature = ed25519.Sign(n.key, tagged("replay-end.v1", parts(token, last, 0), chunk.ChainHash))
	return chunk
}

// signed wraps a frame for forwarding by a relay.
func (n *node) signed(frame *agent.ConnectRequest, token []byte, number uint64) *agent.ConnectRequest {
	raw := must(proto.Marshal(frame))
	signature := ed25519.Sign(n.key, tagged("said.v2", parts(token, number), raw))
	wrapped := &agent.SignedFrame{Frame: raw, Signature: signature, Number: number}
	return &agent.ConnectRequest{Kind: &agent.ConnectRequest_Signed{Signed: wrapped}}
}

// The frame authentication state of one stream.
type proofs struct {
	ownKey   *ecdh.PrivateKey
	frameKey []byte
	frames   uint64
}

// open returns an authenticated frame's content. An invalid proof indicates a product bug, and is fatal.
func (s *proofs) open(authenticated *agent.AuthenticatedFrame) *agent.ConnectResponse {
	frame, isAuthentic := parsed(authenticated.Frame, &agent.ConnectResponse{}), false
	if s.frameKey == nil {
		signer := must(x509.ParseCertificate(authenticated.Certificates[0])).PublicKey.(*ecdsa.PublicKey)
		isAuthentic = ecdsa.VerifyASN1(signer, digest(tagged("challenge.v1", authenticated.Frame)), authenticated.Proof)
		secret := must(s.ownKey.ECDH(must(ecdh.X25519().NewPublicKey(frame.GetChallenge().GetExchangeKey()))))
		s.frameKey = must(hkdf.Key(sha256.New, secret, nil, string(tagged("frame-key.v1", digest(authenticated.Frame))), sha256.Size))
	} else {
		s.frames++
		mac := hmac.New(sha256.New, s.frameKey)
		mac.Write(append(binary.BigEndian.AppendUint64(nil, s.frames), authenticated.Frame...))
		isAuthentic = hmac.Equal(mac.Sum(nil), authenticated.Proof)
	}
	if !isAuthentic {
		log.Fatalf("a frame has a wrong proof: %v", frame)
	}
	return frame
}
