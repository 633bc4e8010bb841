# scripts/dist.sh prepares the context: `root` has the binaries and the files that they need, and `data` is empty.
FROM scratch
COPY root /
# A new volume inherits this owner.
COPY --chown=65532:65532 data /var/lib/ticketing
COPY --chown=65532:65532 data /etc/ticketing-state
USER 65532:65532
ENV PATH=/usr/bin
# A second volume lets a single node tell a missing disk from a first start.
ENV TICKETING_LAST_START_FILE=/etc/ticketing-state/last-start
VOLUME /var/lib/ticketing /etc/ticketing-state
EXPOSE 5225 7225 8225 8226
ENTRYPOINT ["ticketing"]
CMD ["serve", "--listen=0.0.0.0:5225", "--admin=127.0.0.1:7225", "--data-dir=/var/lib/ticketing/data", "--allow-cleartext"]
