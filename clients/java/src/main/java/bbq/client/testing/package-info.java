/** Helpers for an application's tests: deliveries without a server, and a throw-away server. */
package bbq.client.testing;
