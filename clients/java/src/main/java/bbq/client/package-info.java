/** The Java client of BBQ, a durable message queue. Start with {@link bbq.client.Client}. */
package bbq.client;
